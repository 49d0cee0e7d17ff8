// What people do with an application: restart, stop and start it, run a cron job, change a variable, paste a Compose file.
//
// Each shows its plan first, and is one transaction that History can undo.

import { transact } from "./actions.js";
import { get, pathOf } from "./api.js";
import { h } from "./dom.js";

// The annotation of `copepod stop`: the previous replicas, or "true". Starting leaves all other workloads as they are.
const STOPPED = "copepod.io/stopped";

// `copepod console` converts Compose files itself, and a server starts a client for that.
export const projectsEndpoint = (namespace) => (location.protocol === "http:" ? "/console/projects" : `/copepod/v1/project-changes?${new URLSearchParams({ namespace })}`);

const placeOf = ({ group = "", plural, namespace, name }) => ({ group, version: "v1", plural, namespace, name });
const isScalable = ({ kind }) => kind === "Deployment" || kind === "StatefulSet";
const isIdle = ({ kind, object }) => (kind === "CronJob" ? object.spec.suspend === true : object.spec.replicas === 0);

function stoppedFrom(workload) {
  const { annotations = {} } = workload.object.metadata;
  return workload.kind === "DaemonSet" || isIdle(workload) ? annotations[STOPPED] : undefined;
}

// Whether it was stopped here, or has no pods for another reason.
export function isStopped(workloads) {
  const scalable = workloads.filter(isScalable);
  return scalable.length ? scalable.every(isIdle) : workloads.some(stoppedFrom);
}

export const mayStart = (workloads) => isStopped(workloads) || workloads.some(stoppedFrom);

// `patchOf(workload)` is a merge patch, or nothing for a workload that stays as it is.
function patchAll(workloads, patchOf, options) {
  const objects = workloads.map((own) => ({ ...placeOf(own), mergePatch: patchOf(own) })).filter(({ mergePatch }) => mergePatch);
  transact({ ...options, prepare: async () => ({ objects }) });
}

export function restartApplication({ title, workloads }) {
  const annotations = { "kubectl.kubernetes.io/restartedAt": new Date().toISOString().replace(/\.\d+/, "") };
  const patchOf = (own) => (isScalable(own) || own.kind === "DaemonSet") && { spec: { template: { metadata: { annotations } } } };
  patchAll(workloads, patchOf, { title: `Restart ${title}`, text: "All pods are replaced, also those of databases. The code stays the same.", verb: "Restart" });
}

export function stopApplication({ title, workloads }) {
  const marked = (before, spec) => ({ metadata: { annotations: { [STOPPED]: before } }, spec });
  const patchOf = (own) => {
    if (isIdle(own)) return null;
    if (own.kind === "CronJob") return marked("true", { suspend: true });
    return isScalable(own) && marked(String(own.object.spec.replicas ?? 1), { replicas: 0 });
  };
  const left = workloads.filter(({ kind }) => kind === "DaemonSet").map((own) => ` The DaemonSet ${own.name} keeps running; only the command line can stop it.`);
  const text = `Its pods end and its cron jobs are suspended; Jobs that run are finished. Addresses stay, and visitors get an error. No volume is deleted unless you accept that here.${left.join("")}`;
  patchAll(workloads, patchOf, { title: `Stop ${title}`, text, verb: "Stop", isDangerous: true });
}

export function startApplication({ title, workloads }) {
  const wasStoppedHere = workloads.some(stoppedFrom);
  const patchOf = (own) => {
    const before = wasStoppedHere ? stoppedFrom(own) : isScalable(own) && "1";
    const spec = { CronJob: { suspend: false }, DaemonSet: {} }[own.kind] ?? { replicas: /^\d+$/.test(before) ? Number(before) : 1 };
    return before && { metadata: { annotations: { [STOPPED]: null } }, spec };
  };
  patchAll(workloads, patchOf, { title: `Start ${title}`, verb: "Start" });
}

// The Job is the one that `kubectl create job --from` makes.
export function runCronJob({ namespace, name }) {
  const prepare = async () => {
    const { metadata, spec, status } = await get(pathOf({ group: "batch", plural: "cronjobs", namespace, name }));
    const [active] = status?.active ?? [];
    if (active && spec.concurrencyPolicy !== "Allow") throw new Error(`job/${active.name} is still running, and runs of this cron job must not overlap`);
    const place = placeOf({ group: "batch", plural: "jobs", namespace, name: `${name.slice(0, 50)}-${Date.now().toString(36)}` });
    const own = {
      name: place.name,
      labels: spec.jobTemplate.metadata?.labels,
      annotations: { ...spec.jobTemplate.metadata?.annotations, "cronjob.kubernetes.io/instantiate": "manual" },
      ownerReferences: [{ apiVersion: "batch/v1", kind: "CronJob", name, uid: metadata.uid, controller: true }],
    };
    // The annotation lets a search of the cron job's logs find this run.
    const { template } = spec.jobTemplate.spec;
    template.metadata = { ...template.metadata, annotations: { ...template.metadata?.annotations, "copepod.io/cron-job": name } };
    return { objects: [{ ...place, create: { apiVersion: "batch/v1", kind: "Job", metadata: own, spec: spec.jobTemplate.spec } }] };
  };
  const then = ({ objects: [job] }) => {
    location.hash = `#${pathOf(job)}?tab=logs`;
  };
  transact({ title: `Run ${name} now`, verb: "Run", prepare, then });
}

export function suspendCronJob(cronJob, suspend) {
  const verb = suspend ? "Suspend" : "Resume";
  transact({ title: `${verb} ${cronJob.name}`, verb, prepare: async () => ({ objects: [{ ...placeOf(cronJob), mergePatch: { spec: { suspend } } }] }) });
}

const field = (label, input) => h("label.entry", h("span", label), input);

// A variable of a Compose project, as `copepod env` changes it. Without a `name`, it asks for one.
export function changeProjectVariable({ namespace, project, name = "" }) {
  const key = h("input", { name: "variable", value: name, readonly: Boolean(name), autofocus: !name, autocomplete: "off", spellcheck: "false" });
  const value = h("input", { name: "value", type: "password", autofocus: Boolean(name), autocomplete: "new-password" });
  const files = h("input", { name: "files", placeholder: "optional, such as web.env", autocomplete: "off", spellcheck: "false" });
  const removes = h("input", { name: "removes", type: "checkbox" });
  const prepare = async () => {
    const variable = key.value.trim();
    value.disabled = removes.checked;
    if (!variable || !(value.value || removes.checked)) return null;
    const envFiles = files.value.split(",").map((file) => file.trim()).filter(Boolean);
    return { namespace, project, envFiles, variables: { [variable]: removes.checked ? null : value.value } };
  };
  const fields = [field("Name", key), field("New value", value), field("For env files", files), name ? h("label", removes, " Remove it") : ""];
  const text = "The change is a release: pods that use the variable are replaced. Values are never shown.";
  transact({ title: name ? `Change ${name}` : "Set a variable", text, verb: "Apply", fields, prepare, endpoint: projectsEndpoint(namespace) });
}

// A variable that a manifest gives a container. `path` is that of the variable in the workload, for a JSON Patch.
export function changeContainerVariable(workload, path, { name, value = "" }) {
  const input = h("input", { name: "value", value, autofocus: true, autocomplete: "off", spellcheck: "false" });
  const patch = () => [
    { op: "test", path: `${path}/name`, value: name },
    { op: "add", path: `${path}/value`, value: input.value },
  ];
  const prepare = async () => (input.value === value ? null : { objects: [{ ...placeOf(workload), jsonPatch: patch() }] });
  const text = "The next apply of its manifest sets the value of the manifest again.";
  transact({ title: `Change ${name} of ${workload.name}`, text, verb: "Apply", fields: [field("Value", input)], prepare, isEdit: true });
}

export const isCompose = (text) => /^["']?services["']?\s*:/m.test(text) && !/^kind\s*:/m.test(text);

export function applyCompose(namespace, compose, done) {
  const name = h("input", { name: "project", value: /^name:\s*["']?([\w-]+)/m.exec(compose)?.[1] ?? "", autofocus: true, autocomplete: "off", spellcheck: "false" });
  const prepare = async () => (name.value.trim() ? { namespace, project: name.value.trim(), compose } : null);
  const then = ({ project }, { release }) => {
    done();
    // The project's name is not always spelled as it was typed.
    location.hash = `#/applications/${namespace}/${encodeURIComponent(release?.name.replace(/-\d+$/, "") ?? project)}`;
  };
  const text = `It goes to the namespace ${namespace}, with the variables that the project has there. A pasted file cannot build images or mount files of your machine.`;
  transact({ title: "Apply a Compose file", text, verb: "Apply", fields: [field("Project", name)], prepare, then, endpoint: projectsEndpoint(namespace) });
}
