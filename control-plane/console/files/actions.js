// Changes, each with its plan shown first: what would come of it, down to the nodes of pods.
//
// The plan is made by the server, on a copy of its state (`copepod plan` asks the same). No other Kubernetes has it;
// there the change is checked by a dry run.

import { ApiError, get, jsonPatch, mergePatch, parsePath, pathOf, pause, post, remove } from "./api.js";
import { withCode } from "./commands.js";
import { hunks } from "./diff.js";
import { h } from "./dom.js";
import { pinnedImages, plural, shortDigests, singular, yaml } from "./format.js";
import { labelOf, place } from "./place.js";

const REVISION = "deployment.kubernetes.io/revision";

// How long somebody may go on typing a number before its plan is made.
const TYPING_MS = 200;

const DRAIN_REFRESH_MS = 1000;

const downtimeLine = ({ plural: kind, namespace, name }) => `${singular(kind)} ${namespace}/${name} is down while its pods are replaced`;

// A forecast as lines, as `copepod plan` prints it.
export function planLines(forecast) {
  const lines = [];
  const [starts, waits] = [new Map(), new Map()];
  let ends = 0;
  const count = (map, key) => map.set(key, (map.get(key) ?? 0) + 1);
  for (const { plural: kind, name, change, node, waits: why } of forecast.changes) {
    if (kind !== "pods" || change === "changed") lines.push(`${singular(kind)}/${name} would be ${change}`);
    else if (change === "deleted") ends++;
    else if (why) count(waits, why);
    else count(starts, node);
  }
  for (const [node, n] of [...starts].sort()) lines.push(`${plural(n, "pod")} would start on ${node}`);
  if (ends) lines.push(`${plural(ends, "pod")} would be terminated`);
  for (const [why, n] of waits) lines.push(`${plural(n, "pod")} would stay Pending: ${why}`);
  lines.push(...(forecast.downtime ?? []).map(downtimeLine));
  if (!lines.length) lines.push("nothing would change");
  if (!forecast.settled) lines.push("more changes may follow: the simulation did not finish");
  return lines;
}

async function plan(requests) {
  const objects = requests.map(({ path, ...action }) => ({ ...parsePath(path), ...action }));
  try {
    const forecast = await post("/copepod/v1/plan", { objects, manager: "copepod-console" });
    return [...planLines(forecast), ...(forecast.lossWarnings ?? []).map(warningLine)];
  } catch (error) {
    // 422 is a refusal, which the dry run gives in full.
    if (![403, 404, 422].includes(error.code)) throw error;
  }
  for (const { path, mergePatch: merge, jsonPatch: patch } of requests) {
    if (merge) await mergePatch(`${path}?dryRun=All`, merge);
    if (patch) await jsonPatch(`${path}?dryRun=All`, patch);
    if (requests.length === 1 && !merge && !patch) await remove(`${path}?dryRun=All`);
  }
  return ["The server would accept this change.", "It does not preview the effects."];
}

// Deleting one of these deletes data or other objects, so its name has to be typed.
const HOLDERS = ["namespaces", "persistentvolumeclaims", "persistentvolumes", "customresourcedefinitions"];

// The values of fields before and after. Of a text with several lines, the parts that differ.
export function fieldLines(fields = []) {
  const shown = ([sign, line]) => h({ "-": "pre.removed", "+": "pre.added", " ": "pre" }[sign], `${sign} ${line}`);
  return fields.map(({ path, before, after }) => {
    const isTexts = typeof before === "string" && typeof after === "string" && `${before}${after}`.includes("\n");
    const [old, now] = [before, after].map((value) => (value === null || value === undefined ? [] : shortDigests(isTexts ? value : yaml(value).trim()).split("\n")));
    const parts = hunks(old, now);
    // Digests may differ only in the part that is not shown.
    if (!parts.length) return h("div.field", h("code", path), old.map((line) => shown(["-", line])), now.map((line) => shown(["+", line])));
    return h("div.field", h("code", path), parts.flatMap(({ start, lines }) => [...(start > 1 ? [h("pre.dim", `from line ${start}:`)] : []), ...lines.map(shown)]));
  });
}

// The volumes whose files would be deleted.
async function lostVolumes(objects) {
  if (!objects.some((object) => object.delete)) return [];
  const { volumes = [], hidden = 0 } = await post("/copepod/v1/deleted-volumes", { objects, manager: "copepod-console" }).catch(() => ({}));
  const lines = volumes.map(({ name, claim, size }) => `the files of volume ${claim ?? name} (${size}) would be deleted for good`);
  return [...lines, hidden && `the files of ${plural(hidden, "other volume")} would be deleted for good`].filter(Boolean).map((line) => h("span.bad", line));
}

const APPLY = "/copepod/v1/apply";

// What servers keep about a release follows from it, and is no news in a plan.
const isRecord = ({ plural, name }) => plural === "releases" || (plural === "secrets" && name.startsWith("copepod."));

// The lines for the answer to a dry run.
function resultLines({ results = [], release, warnings = [], lossWarnings = [], variables = [], downtime = [] }) {
  const shown = results.filter((result) => !release || (result.change !== "unchanged" && !isRecord(result)));
  const changes = shown.flatMap((result) => {
    const name = `${labelOf(result)}${result.namespace ? ` in ${result.namespace}` : ""}`;
    const line = result.change === "unchanged" ? `${name} is unchanged` : `${name} would be ${result.change.replace("configured", "changed")}`;
    return [h("b", line), ...fieldLines(result.fields), ...[...(result.warnings ?? []), ...(result.remounts ?? [])].map(warningLine)];
  });
  const summary = release && (release.isNew ? `this would be release ${release.number}` : `release ${release.number} would stay as it is`);
  return [summary, ...[...warnings, ...lossWarnings].map(warningLine), ...variables, ...changes, ...downtime.map(downtimeLine)].filter(Boolean);
}

const warningLine = (warning) => h("span.warning", withCode(`warning: ${warning}`));

// Changes several objects at once, as `copepod apply` and `copepod undo` do. `prepare()` gives the request for `endpoint`, such as
// {objects, purpose}, or null while `fields` are not filled in.
export function transact({ title, text = "", verb, fields = [], prepare, then = null, isEdit = false, isDangerous = false, endpoint = APPLY }) {
  let txn;
  const send = (request, dryRun) => post(endpoint, { ...request, dryRun }).catch((error) => {
    const refusals = (error.status?.details?.causes ?? []).filter(({ field }) => /^requests\[\d+\]$/.test(field));
    const lines = refusals.map(({ field, message }) => [request.objects?.[field.slice(9, -1)]].filter(Boolean).map(labelOf).concat(JSON.parse(message).message).join(": "));
    // Kubernetes' sentence for a patch that does not fit. The API has no reason for that.
    const isOvertaken = isEdit && error.code === 422 && error.message.includes("the server rejected our request due to an error in our request");
    throw new Error(isOvertaken ? "Somebody else has changed the same fields since you began. Copy your text, discard it, and edit again." : lines.join("\n") || error.message);
  });
  const preview = async (confirm) => {
    const prepared = await prepare();
    if (!prepared) return null;
    const request = (txn = endpoint === APPLY ? { manager: "copepod-console", purpose: { apply: "in the console" }, ...prepared } : prepared);
    if (endpoint !== APPLY) return resultLines(await send(request, true));
    if (!request.objects.length && !request.release) throw new Error("nothing would change");
    const answer = await send(request, true);
    const forecast = await post("/copepod/v1/plan", request).catch(() => null);
    const isNamed = (change) => answer.results.some((result) => ["plural", "namespace", "name"].every((field) => result[field] === change[field])) && change.plural !== "pods";
    const effects = forecast?.changes.filter((change) => !isNamed(change) && !(request.release && isRecord(change))) ?? [];
    confirm(request.objects.find((object) => object.delete && HOLDERS.includes(object.plural))?.name);
    return [...resultLines(answer), ...(effects.length ? planLines({ ...forecast, changes: effects }) : []), ...(await lostVolumes(request.objects))];
  };
  const run = async () => {
    const answer = await send(txn, false);
    then?.(txn, answer);
  };
  dialog({ title, text, fields, preview, run, verb: () => verb, isDangerous });
}

// Opens a dialog. `plans()` are the requests to forecast, and `run(say)` carries them out. Instead of `plans`, `preview(confirm)`
// may give the lines of the plan, or null if there is nothing to plan yet; it calls `confirm(name)` if a name has to be typed.
export function dialog({ title, text = "", fields = [], plans = null, preview = async (_confirm) => plan(await plans()), run, verb, isDangerous = false }) {
  const [wanted, typed] = [h("b"), h("input", { name: "confirmation", autocomplete: "off" })];
  const confirmation = h("label.confirmation", { hidden: true }, "Type ", wanted, " to confirm ", typed);
  const confirm = (name = "") => {
    wanted.textContent = name;
    confirmation.hidden = !name;
  };
  let isPlanned = false;
  const enable = () => (go.disabled = !isPlanned || typed.value.trim() !== wanted.textContent);
  const outcome = h("ul.plan", { "aria-live": "polite" });
  const go = h("button.primary", { type: "submit", class: isDangerous ? "danger" : "" }, verb());
  const cancel = h("button", { type: "button", onclick: () => element.close() }, "Cancel");
  const form = h("form", { method: "dialog" }, h("h2", title), text && h("p.dim", text), ...fields, h("h3", `Plan for the cluster ${place.cluster}`), outcome, confirmation, h("div.buttons", cancel, go));
  const element = h("dialog", { class: "action", "aria-label": title }, form);
  const say = (lines, isError) => {
    outcome.replaceChildren(...lines.map((line) => h("li", { class: isError ? "bad" : "" }, typeof line === "string" ? withCode(line) : line)));
  };
  let turn = 0;
  const refresh = async () => {
    const own = ++turn;
    isPlanned = false;
    enable();
    go.textContent = verb();
    outcome.classList.add("waiting");
    try {
      const lines = await preview(confirm);
      if (own !== turn) return;
      say(lines ?? [h("span.dim", "The plan appears as you type.")]);
      isPlanned = Boolean(lines);
      enable();
    } catch (error) {
      if (own === turn) say([error.message], true);
    }
    if (own === turn) outcome.classList.remove("waiting");
  };
  let typing;
  form.addEventListener("input", ({ target }) => {
    if (target === typed) return enable();
    // A plan that is under way is for what was typed before.
    turn++;
    isPlanned = false;
    enable();
    clearTimeout(typing);
    typing = setTimeout(refresh, TYPING_MS);
  });
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (go.disabled) return;
    isPlanned = false;
    enable();
    try {
      await run(say, () => element.open);
      element.close();
    } catch (error) {
      say([error.message], true);
      cancel.textContent = "Close";
    }
  });
  element.addEventListener("close", () => element.remove());
  document.body.append(element);
  element.showModal();
  refresh();
}

export function scale(path, object) {
  const now = object.spec.replicas ?? 1;
  const number = h("input", { type: "number", min: 0, max: 100000, required: true, value: now, name: "replicas", autofocus: true });
  const wanted = () => Math.max(0, Math.floor(Number(number.value) || 0));
  dialog({
    title: `Scale ${object.metadata.name}`,
    fields: [h("label", "Replicas ", number, h("span.dim", ` now ${now}`))],
    plans: () => [{ path, mergePatch: { spec: { replicas: wanted() } } }],
    run: () => mergePatch(`${path}/scale`, { spec: { replicas: wanted() } }),
    verb: () => `Scale to ${wanted()}`,
  });
}

export function restart(path, object) {
  const restartedAt = new Date().toISOString().replace(/\.\d+/, "");
  const patch = { spec: { template: { metadata: { annotations: { "kubectl.kubernetes.io/restartedAt": restartedAt } } } } };
  dialog({
    title: `Restart ${object.metadata.name}`,
    text: "All pods are replaced with a rolling update.",
    plans: () => [{ path, mergePatch: patch }],
    run: () => mergePatch(path, patch),
    verb: () => "Restart",
  });
}

export function pauseRollout(path, object) {
  const paused = object.spec.paused ? null : true;
  return mergePatch(path, { spec: { paused } });
}

// The revisions of a deployment with their ReplicaSets, the newest first.
export async function revisions(object) {
  const { namespace, uid } = object.metadata;
  const sets = await get(pathOf({ group: "apps", plural: "replicasets", namespace }));
  const own = sets.items.filter((set) => set.metadata.ownerReferences?.some((reference) => reference.uid === uid));
  const numbered = own.map((set) => ({ revision: Number(set.metadata.annotations?.[REVISION]), set })).filter(({ revision }) => revision);
  return numbered.sort((a, b) => b.revision - a.revision);
}

export const currentRevision = (object) => Number(object.metadata.annotations?.[REVISION]);

export function undo(path, object, { revision, set }) {
  const template = structuredClone(set.spec.template);
  delete template.metadata.labels?.["pod-template-hash"];
  // Fails if somebody has changed the template meanwhile.
  const patch = [
    { op: "test", path: "/spec/template", value: object.spec.template },
    { op: "replace", path: "/spec/template", value: template },
  ];
  dialog({
    title: `Roll back ${object.metadata.name} to revision ${revision}`,
    text: pinnedImages(template),
    plans: () => [{ path, jsonPatch: patch }],
    run: () => jsonPatch(path, patch, "copepod-rollback"),
    verb: () => `Roll back to ${revision}`,
  });
}

export function deleteObject(path, name, then) {
  dialog({
    title: `Delete ${name}`,
    preview: async (confirm) => {
      const object = parsePath(path);
      confirm(HOLDERS.includes(object.plural) ? name : "");
      // A finalizer keeps the object in the forecast.
      const lines = (await plan([{ path, delete: {} }])).map((line) => (line === "nothing would change" ? `${labelOf(object)} would be deleted once nothing holds it` : line));
      return [...lines, ...(await lostVolumes([{ ...object, delete: {} }]))];
    },
    run: async () => {
      await remove(path);
      then?.();
    },
    verb: () => "Delete",
    isDangerous: true,
  });
}

export function cordon(path, isClosed) {
  return mergePatch(path, { spec: { unschedulable: isClosed ? true : null } });
}

const isOf = (pod, ...kinds) => pod.metadata.ownerReferences?.some((owner) => owner.controller && kinds.includes(owner.kind));

const podsToEvict = async (node) => {
  const list = await get(`/api/v1/pods?fieldSelector=${encodeURIComponent(`spec.nodeName=${node}`)}`);
  return list.items.filter((pod) => !["Succeeded", "Failed"].includes(pod.status.phase) && !isOf(pod, "DaemonSet", "Node"));
};

// The stored form of a drain is described in api/src/drain.rs.
const DRAIN = "copepod.io/drain";
const DRAIN_STATUS = "copepod.io/drain-status";

const drainPatch = (request) => ({ metadata: { annotations: { [DRAIN]: JSON.stringify(request) } }, spec: { unschedulable: true } });

const drainLines = (status) =>
  status.workloads.map(({ workload: { kind, namespace, name }, message }) => `${kind.toLowerCase()} ${namespace}/${name} ${message}`);

// Shows the progress of the drain controller until the node is drained or the dialog is closed.
async function followDrain(path, say, isOpen) {
  while (isOpen()) {
    const { annotations = {} } = (await get(path)).metadata;
    if (!annotations[DRAIN]) throw new Error("the node was uncordoned, which has ended its drain");

    const status = JSON.parse(annotations[DRAIN_STATUS] ?? "null");
    if (status?.request === annotations[DRAIN]) {
      if (status.state.phase === "Drained") return;
      if (status.state.phase === "Failed") throw new Error(status.state.message);
      say(["The drain continues if you close this window. Uncordon the node to end it.", ...drainLines(status)]);
    }
    await pause(DRAIN_REFRESH_MS);
  }
}

export function drain(path, node) {
  const agreed = h("input", { type: "checkbox", name: "agreed" });
  const losses = h("label.losses", { hidden: true });
  let request;

  const preview = async () => {
    const pods = await podsToEvict(node);
    const named = (chosen) => chosen.map((pod) => pod.metadata.name).join(", ");
    const alone = pods.filter((pod) => !pod.metadata.ownerReferences?.some((owner) => owner.controller));
    const withData = pods.filter((pod) => pod.spec.volumes?.some((volume) => volume.emptyDir && volume.emptyDir.medium !== "Memory"));
    const lost = [
      alone.length && `these pods have no controller to recreate them: ${named(alone)}`,
      withData.length && `these pods lose the data in their emptyDir volumes: ${named(withData)}`,
    ].filter(Boolean);
    losses.hidden = !lost.length;
    losses.replaceChildren(agreed, ` I accept that ${lost.join("; ")}`);
    if (lost.length && !agreed.checked) throw new ApiError(0, { message: "select the checkbox to confirm" });

    const options = { id: new Date().toISOString(), force: alone.length > 0, deleteEmptyDirData: withData.length > 0 };
    const objects = [{ ...parsePath(path), mergePatch: drainPatch(options) }];
    const forecast = await post("/copepod/v1/plan", { objects, manager: "copepod-console" });
    const status = forecast.drains[node];
    if (status.state.phase === "Failed") throw new Error(`the drain would fail: ${status.state.message}`);
    if (status.state.phase !== "Drained") throw new Error("the forecast is incomplete; drain the node with `copepod drain`");

    const methods = status.workloads.map(({ workload: { kind, namespace, name }, method }) => [`${namespace}/${kind}/${name}`, method]);
    request = { ...options, announced: Object.fromEntries(methods) };
    return [...drainLines(status), ...planLines(forecast)];
  };

  dialog({
    title: `Drain ${node}`,
    text: "The node is cordoned, and its pods move to other nodes within their PodDisruptionBudgets. DaemonSet pods stay.",
    fields: [losses],
    preview,
    run: async (say, isOpen) => {
      await mergePatch(path, drainPatch(request));
      await followDrain(path, say, isOpen);
    },
    verb: () => "Drain",
    isDangerous: true,
  });
}
