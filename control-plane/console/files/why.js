// Why an object does not get on: what its containers say, their last words, and the reasons of the control plane.

import { get, getText, pathOf } from "./api.js";
import { eachFrame, h } from "./dom.js";
import { stateOf } from "./facts.js";
import { hrefOf } from "./place.js";
import { nodeProblem, problemsOf } from "./problems.js";

const LAST_WORDS = 8;

// A panel that is there while something is amiss.
export function why({ resource, kind, name, namespace, informer, object, onEnd }) {
  const element = h("section.why", { hidden: true });
  const isPod = resource.plural === "pods" && !resource.group;
  if (!isPod && resource.plural !== "nodes" && !object.spec?.template) return element;
  let asked;
  const ask = async () => {
    const [row] = informer.rows.values();
    if (!row || asked === row.meta.resourceVersion) return;
    asked = row.meta.resourceVersion;
    if (stateOf({ resource, kind, object: row.object }, row)[1] === "good") return (element.hidden = true);
    const found = await reasonsOf(row.object, { isPod, resource });
    const query = new URLSearchParams({ group: resource.group, plural: resource.plural, namespace, name });
    // For administrators only, and of no other Kubernetes.
    const { reasons = {} } = await get(`/copepod/v1/why?${query}`).catch(() => ({}));
    for (const [who, own] of Object.entries(reasons)) found.push(h("p", h("span.dim", `${who}: `), own.join("; ")));
    element.hidden = !found.length;
    element.replaceChildren(h("h2", "Why"), ...found);
  };
  const later = eachFrame(() => ask().catch(() => {}));
  onEnd(informer.subscribe(later));
  return element;
}

async function reasonsOf(object, { isPod, resource }) {
  if (isPod) return podReasons(object);
  if (resource.plural === "nodes") return [nodeProblem(object)].filter(Boolean).map((what) => h("p", what));
  // The first pod that has trouble; others of a workload mostly have the same.
  const labels = Object.entries(object.spec.selector?.matchLabels ?? {}).map((pair) => pair.join("="));
  if (!labels.length) return [];
  const list = await get(`${pathOf({ plural: "pods", namespace: object.metadata.namespace })}?labelSelector=${encodeURIComponent(labels.join(","))}`);
  const ailing = list.items.filter((pod) => problemsOf(pod).length);
  if (!ailing.length) return [];
  const [{ metadata }] = ailing;
  const others = ailing.length > 1 ? `, and ${ailing.length - 1} more with problems` : "";
  return [h("p", "Pod ", h("a", { href: hrefOf({ plural: "pods" }, metadata) }, metadata.name), others), ...(await podReasons(ailing[0]))];
}

async function podReasons(pod) {
  const { namespace, name, uid } = pod.metadata;
  if (!problemsOf(pod).length) return [];
  const list = await get(`/api/v1/namespaces/${namespace}/events?fieldSelector=involvedObject.uid%3D${uid}`).catch(() => ({ items: [] }));
  const events = list.items.sort((a, b) => (a.lastTimestamp < b.lastTimestamp ? -1 : 1));
  const parts = [];
  for (const { container, what, hint, log } of problemsOf(pod, events)) {
    parts.push(h("p", container && h("b", `${container}: `), what));
    if (log) {
      const query = new URLSearchParams({ container, tailLines: LAST_WORDS, previous: log === "previous" });
      const text = await getText(`${pathOf({ plural: "pods", namespace, name })}/log?${query}`).catch(() => "");
      if (text.trim()) parts.push(h("pre", text.trimEnd()));
    }
    if (hint) parts.push(h("p.dim", hint));
  }
  return parts;
}
