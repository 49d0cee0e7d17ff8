// What nodes and pods use now. The past is in charts.js.

import { get } from "./api.js";
import { quantity } from "./format.js";
import { poll } from "./polling.js";

const INTERVAL_MS = 10_000;

// By node: {cpu, memory}. A node that does not report has no entry.
export const nodes = new Map();

// By node: how full its fullest disk is, in percent.
export const disks = new Map();

const listeners = new Set();

export const taken = (usage) => ({ cpu: quantity(usage?.cpu), memory: quantity(usage?.memory) });

// Measures from now on, for the whole page.
export async function begin() {
  const list = await get("/apis/metrics.k8s.io/v1beta1/nodes").catch(() => ({ items: [] }));
  setTimeout(begin, INTERVAL_MS);
  nodes.clear();
  for (const item of list.items) nodes.set(item.metadata.name, taken(item.usage));
  for (const listener of listeners) listener();
}

// Keeps `disks` up to date while a view is open.
export function followDisks(onEnd) {
  poll("/copepod/v1/disks?show=space", INTERVAL_MS, onEnd, (answer) => {
    disks.clear();
    for (const { machine, disks: own } of answer?.machines ?? []) {
      const shares = own.map(({ capacityBytes, availableBytes }) => Math.floor((100 * (capacityBytes - availableBytes)) / (capacityBytes || 1)));
      if (machine.plural === "nodes" && shares.length) disks.set(machine.name, Math.max(...shares));
    }
    for (const listener of listeners) listener();
  });
}

export function subscribe(listener) {
  listeners.add(listener);
  listener();
  return () => listeners.delete(listener);
}

// The present use of pods, by namespace and name.
export async function pods(namespace) {
  const list = await get(`/apis/metrics.k8s.io/v1beta1/${namespace ? `namespaces/${namespace}/` : ""}pods`);
  const sum = (containers) =>
    containers.map(({ usage }) => taken(usage)).reduce((all, own) => ({ cpu: all.cpu + own.cpu, memory: all.memory + own.memory }), { cpu: 0, memory: 0 });
  return new Map(list.items.map((item) => [`${item.metadata.namespace}/${item.metadata.name}`, sum(item.containers)]));
}
