// Goes to an object by a part of its name.

import { h } from "./dom.js";
import { collection } from "./informer.js";
import { hrefOf, place } from "./place.js";

const SEARCHED = [
  ["deployment", { group: "apps", plural: "deployments" }, { whole: true }],
  ["statefulset", { group: "apps", plural: "statefulsets" }, { whole: true }],
  ["daemonset", { group: "apps", plural: "daemonsets" }, { whole: true }],
  ["service", { plural: "services" }],
  ["ingress", { group: "networking.k8s.io", plural: "ingresses" }],
  ["cronjob", { group: "batch", plural: "cronjobs" }, { whole: true }],
  ["configmap", { plural: "configmaps" }],
  ["secret", { plural: "secrets" }],
  ["pvc", { plural: "persistentvolumeclaims" }],
  ["node", { plural: "nodes" }, { whole: true }],
  ["pod", { plural: "pods" }],
];

const RESULTS_MAX = 12;

export function openJump() {
  const input = h("input", { type: "search", placeholder: "Name of a workload, pod, node, Service, Secret or volume", "aria-label": "Name", autofocus: true });
  const results = h("ul.results");
  const sources = SEARCHED.map(([kind, resource, options]) => {
    const namespace = kind === "node" ? "" : place.namespace;
    return { kind, resource, informer: collection({ ...resource, namespace }, options) };
  });
  let active = 0;
  const draw = () => {
    const words = input.value.toLowerCase().split(/\s+/).filter(Boolean);
    const found = [];
    for (const { kind, resource, informer } of sources) {
      for (const row of informer.rows.values()) {
        if (found.length >= RESULTS_MAX) break;
        const text = `${kind} ${row.namespace}/${row.name}`.toLowerCase();
        if (words.length && words.every((word) => text.includes(word))) found.push([kind, resource, row]);
      }
    }
    active = Math.min(active, Math.max(0, found.length - 1));
    const item = ([kind, resource, row], i) =>
      h("li", { class: i === active ? "active" : "" }, h("a", { href: hrefOf(resource, row), onclick: () => element.close() }, h("span.dim", kind), h("b", row.name), h("span.dim", row.namespace)));
    results.replaceChildren(...found.map(item));
    if (words.length && !found.length) results.append(h("li.note", "no matching objects"));
  };
  const onkeydown = (event) => {
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) active = Math.max(0, active + step);
    else if (event.key === "Enter") results.querySelector(".active a")?.click();
    else return;
    event.preventDefault();
    draw();
  };
  const stops = sources.map(({ informer }) => informer.subscribe(draw));
  const onclose = () => {
    stops.forEach((stop) => stop());
    element.remove();
  };
  input.addEventListener("input", () => {
    active = 0;
    draw();
  });
  const element = h("dialog.jump", { "aria-label": "Go to an object", onkeydown, onclose }, input, results);
  document.body.append(element);
  element.showModal();
}
