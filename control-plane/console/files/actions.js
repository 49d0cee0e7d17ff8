// Changes, each with its plan shown first: what would come of it, down to the nodes of pods.
//
// The plan is made by the server, on a copy of its state (`copepod plan` asks the same). It answers administrators only,
// and no other Kubernetes has it; then the change is checked by a dry run.

import { ApiError, get, jsonPatch, mergePatch, parsePath, pathOf, pause, post, remove } from "./api.js";
import { h } from "./dom.js";
import { plural, singular } from "./format.js";

const REVISION = "deployment.kubernetes.io/revision";

// How long somebody may go on typing a number before its plan is made.
const TYPING_MS = 200;

const EVICTION_RETRY_MS = 1000;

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
  if (!lines.length) lines.push("nothing would change");
  if (!forecast.settled) lines.push("more changes may follow: the simulation did not finish");
  return lines;
}

async function plan(requests) {
  const objects = requests.map(({ path, ...action }) => ({ ...parsePath(path), ...action }));
  try {
    return planLines(await post("/copepod/v1/plan", { objects, manager: "copepod-console" }));
  } catch (error) {
    // 422: an older server, or a refusal, which the dry run gives in full.
    if (![403, 404, 422].includes(error.code)) throw error;
  }
  for (const { path, mergePatch: merge, jsonPatch: patch } of requests) {
    if (merge) await mergePatch(`${path}?dryRun=All`, merge);
    if (patch) await jsonPatch(`${path}?dryRun=All`, patch);
    if (requests.length === 1 && !merge && !patch) await remove(`${path}?dryRun=All`);
  }
  return ["The server would accept this change.", "Previewing its effects requires an administrator's client certificate."];
}

// Opens a dialog. `plans()` are the requests to forecast, and `run(say)` carries them out.
function dialog({ title, text, fields = [], plans, run, verb, isDangerous }) {
  const outcome = h("ul.plan", { "aria-live": "polite" });
  const go = h("button.primary", { type: "submit", class: isDangerous ? "danger" : "" }, verb());
  const cancel = h("button", { type: "button", onclick: () => element.close() }, "Cancel");
  const form = h("form", { method: "dialog" }, h("h2", title), text && h("p.dim", text), ...fields, h("h3", "Plan"), outcome, h("div.buttons", cancel, go));
  const element = h("dialog", { class: "action", "aria-label": title }, form);
  const say = (lines, isError) => {
    outcome.replaceChildren(...lines.map((line) => h("li", { class: isError ? "bad" : "" }, line)));
  };
  let turn = 0;
  const refresh = async () => {
    const own = ++turn;
    go.disabled = true;
    go.textContent = verb();
    outcome.classList.add("waiting");
    try {
      const lines = await plan(await plans());
      if (own !== turn) return;
      say(lines);
      go.disabled = false;
    } catch (error) {
      if (own === turn) say([error.message], true);
    }
    if (own === turn) outcome.classList.remove("waiting");
  };
  let typing;
  form.addEventListener("input", () => {
    go.disabled = true;
    clearTimeout(typing);
    typing = setTimeout(refresh, TYPING_MS);
  });
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (go.disabled) return;
    go.disabled = true;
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
    text: template.spec.containers.map((container) => container.image).join(", "),
    plans: () => [{ path, jsonPatch: patch }],
    run: () => jsonPatch(path, patch, "copepod-rollback"),
    verb: () => `Roll back to ${revision}`,
  });
}

export function deleteObject(path, name, then) {
  dialog({
    title: `Delete ${name}`,
    plans: () => [{ path, delete: {} }],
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

export function drain(path, node) {
  const agreed = h("input", { type: "checkbox", name: "agreed" });
  const losses = h("label.losses", { hidden: true });
  const unschedulable = { path, mergePatch: { spec: { unschedulable: true } } };
  dialog({
    title: `Drain ${node}`,
    text: "The node is cordoned and its pods are evicted, respecting PodDisruptionBudgets. DaemonSet pods stay.",
    fields: [losses],
    plans: async () => {
      const pods = await podsToEvict(node);
      const named = (chosen) => chosen.map((pod) => pod.metadata.name).join(", ");
      const alone = pods.filter((pod) => !pod.metadata.ownerReferences?.some((owner) => owner.controller));
      const withData = pods.filter((pod) => pod.spec.volumes?.some((volume) => volume.emptyDir));
      const lost = [
        alone.length && `these pods have no controller to recreate them: ${named(alone)}`,
        withData.length && `these pods lose the data in their emptyDir volumes: ${named(withData)}`,
      ].filter(Boolean);
      losses.hidden = !lost.length;
      losses.replaceChildren(agreed, ` I accept that ${lost.join("; ")}`);
      if (lost.length && !agreed.checked) throw new ApiError(0, { message: "select the checkbox to confirm" });
      return [unschedulable, ...pods.map((pod) => ({ path: pathOf({ plural: "pods", ...pick(pod) }), delete: {} }))];
    },
    run: async (say, isOpen) => {
      await mergePatch(path, unschedulable.mergePatch);
      for (let pods = await podsToEvict(node); pods.length && isOpen(); pods = await podsToEvict(node)) {
        say([`${plural(pods.length, "pod")} left; closing this window stops the drain`, ...(await Promise.all(pods.map(evict)))]);
        await pause(EVICTION_RETRY_MS);
      }
    },
    verb: () => "Drain",
    isDangerous: true,
  });
}

const pick = ({ metadata: { namespace, name } }) => ({ namespace, name });

async function evict(pod) {
  const { namespace, name, uid, deletionTimestamp } = pod.metadata;
  if (deletionTimestamp) return `${namespace}/${name} is terminating`;
  const eviction = { apiVersion: "policy/v1", kind: "Eviction", metadata: { namespace, name }, deleteOptions: { preconditions: { uid } } };
  try {
    await post(`${pathOf({ plural: "pods", namespace, name })}/eviction`, eviction);
  } catch (error) {
    if (error.code === 429) return `${namespace}/${name} cannot be evicted yet: ${error.status.details?.causes?.[0]?.message ?? error.message}`;
    if (![404, 409].includes(error.code)) throw error;
  }
  return `${namespace}/${name} evicted`;
}
