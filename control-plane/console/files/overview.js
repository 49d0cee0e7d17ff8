// The cluster at a glance: what is not well and why, what is being rolled out, what is used, servers, and nodes with their pods.

import { bar, usageCharts } from "./charts.js";
import { eachFrame, h, setText, shownOnce } from "./dom.js";
import { digits, plural, shortDigests, singular, tone } from "./format.js";
import { alertsIn, health, serverState, subscribe } from "./health.js";
import { cell, collection, owner } from "./informer.js";
import { explain } from "./lists.js";
import { hrefOf } from "./place.js";
import * as usage from "./usage.js";
import { faultAmong, findingsOf } from "./why.js";

// Starting takes a moment, and is no trouble yet.
const PATIENCE_MS = 20_000;

const PROBLEMS_MAX = 8;
const NODES_MAX = 60;

// What may be broken while all pods are well. Each object that is diagnosed is a request.
const SUSPECTS = [
  { resource: { plural: "persistentvolumeclaims" }, isSuspect: (row) => cell(row, "Status") !== "Bound" && Date.now() - Date.parse(row.meta.creationTimestamp) > PATIENCE_MS },
  { resource: { group: "networking.k8s.io", plural: "ingresses" }, isSuspect: () => true },
];
const SUSPECTS_MAX = 20;
const DIAGNOSIS_MS = 30_000;

// A pod in the picture of its node.
const [SQUARE, GAP] = [9, 3];

const WORKLOADS = ["deployments", "statefulsets", "daemonsets"];

export function overview({ namespace, onEnd, seesNodes }) {
  const pods = collection({ plural: "pods", namespace });
  const nodes = seesNodes ? collection({ plural: "nodes" }, { whole: true }) : { rows: new Map() };
  const summary = h("p.summary", { role: "status" }, "Loading…");
  const troubles = h("section.troubles", { hidden: true });
  const moving = h("section.rollouts", { hidden: true });
  const [servers, grid, more] = [h("section"), h("div.nodes"), h("p")];
  const suspects = SUSPECTS.map((own) => ({ ...own, informer: collection({ ...own.resource, namespace }) }));
  const reasons = new Map();
  // How many pods of a workload are not well, which explains a rollout that stands still.
  const ailing = new Map();

  const draw = eachFrame(() => {
    const rows = [...pods.rows.values()];
    const groups = unwell(rows);
    ailing.clear();
    for (const { rows: own } of groups) ailing.set(workloadOf(own[0]), own.length);
    const nReady = [...nodes.rows.values()].filter((row) => isReady(row.object)).length;
    const nRunning = rows.filter((row) => cell(row, "Status") === "Running").length;
    const nBad = groups.reduce((sum, group) => sum + group.rows.length, 0);
    const nDown = (health.servers ?? []).filter((server) => serverState(server)[1] === "bad").length;
    const error = pods.error ?? nodes.error;
    if (error && !rows.length) setText(summary, explain(error, "pods"));
    else if (pods.isComplete || rows.length) {
      const size = nodes.rows.size && `${nReady === nodes.rows.size ? plural(nReady, "node") : `${nReady} of ${plural(nodes.rows.size, "node")}`} ready`;
      const all = [nDown && `${nDown} of ${plural(health.servers.length, "server")} not ready`, size, `${plural(nRunning, "pod")} running${namespace && ` in ${namespace}`}`, nBad && `${digits(nBad)} unhealthy`];
      setText(summary, `${health.isStale || error ? "Last known state: " : ""}${all.filter(Boolean).join(" · ")}`);
      if (nodes.rows.size || !seesNodes) shownOnce();
    }
    drawTroubles(groups);
    moving.draw?.();
    drawServers(servers);
    drawNodes(grid, more, nodes, rows);
  });

  // The first present fault of an object. It is asked for again when the object changes, and now and then.
  const reasonOf = (resource, row) => {
    const key = `${row.meta.resourceVersion} ${Math.floor(Date.now() / DIAGNOSIS_MS)}`;
    const known = reasons.get(row.meta.uid) ?? {};
    reasons.set(row.meta.uid, known);
    if (known.key !== key) {
      known.key = key;
      findingsOf({ ...resource, ...row }).then((found) => {
        known.finding = faultAmong(found);
        draw();
      }, () => {});
    }
    return known.finding ? `${known.finding.container ? `${known.finding.container}: ` : ""}${known.finding.message}` : "";
  };

  const drawTroubles = (groups) => {
    const alerts = alertsIn(namespace).filter((alert) => !alert.silencedUntil).toSorted((a, b) => a.severity.localeCompare(b.severity));
    const shown = alerts.slice(0, PROBLEMS_MAX);
    const items = shown.map(alertItem);
    if (alerts.length > shown.length) items.push(h("li", h("a", { href: "#/alerts" }, `${plural(alerts.length - shown.length, "alert")} more`)));
    const hasAlert = (kind, row) => shown.some(({ object }) => object.plural === kind && object.name === row.name && (object.namespace ?? "") === row.namespace);
    for (const row of [...nodes.rows.values()].filter((own) => nodeProblem(own.object) && !hasAlert("nodes", own))) {
      items.push(trouble(hrefOf({ plural: "nodes" }, row), row.name, "node", ...nodeProblem(row.object)));
    }
    for (const { rows } of groups.slice(0, PROBLEMS_MAX)) {
      const [first] = rows;
      items.push(trouble(hrefOf({ plural: "pods" }, first), first.name, `${rows.length > 1 ? plural(rows.length, "pod") : "pod"} in ${first.namespace}`, cell(first, "Status"), reasonOf({ plural: "pods" }, first)));
    }
    for (const { resource, informer, isSuspect } of suspects) {
      for (const row of [...informer.rows.values()].filter(isSuspect).slice(0, SUSPECTS_MAX)) {
        const reason = reasonOf(resource, row);
        if (!reason || hasAlert(resource.plural, row)) continue;
        items.push(trouble(hrefOf(resource, row), row.name, `${singular(resource.plural)} in ${row.namespace}`, reasons.get(row.meta.uid).finding.cause, reason));
      }
    }
    const rest = groups.length - PROBLEMS_MAX;
    if (rest > 0) items.push(h("li", h("a", { href: "#/api/v1/pods?q=!running+!completed" }, `${plural(rest, "workload")} more`)));
    troubles.hidden = !items.length;
    troubles.replaceChildren(h("h2", "Problems"), h("ul", ...items));
  };

  const capacities = () => ["cpu", "memory"].map((field) => [...nodes.rows.values()].reduce((sum, { object }) => sum + usage.taken(object.status.allocatable)[field], 0));
  const charts = namespace ? usageCharts([["namespace", namespace]], onEnd) : usageCharts(["nodes", "ingresses", "httproutes", "grpcroutes"].map((kind) => ["plural", kind]), onEnd, capacities);
  for (const source of [pods, seesNodes && nodes, usage, { subscribe }, ...suspects.map(({ informer }) => informer)]) if (source) onEnd(source.subscribe(draw));
  // Rollouts need whole objects and a module of their own, and may come a moment later.
  const begin = setTimeout(() => follow(moving, namespace, ailing, onEnd), 100);
  onEnd(() => clearTimeout(begin));
  const scheme = matchMedia("(prefers-color-scheme: dark)");
  scheme.addEventListener("change", draw);
  addEventListener("resize", draw);
  onEnd(() => {
    scheme.removeEventListener("change", draw);
    removeEventListener("resize", draw);
  });
  return { title: "", element: h("div.overview", summary, troubles, moving, charts, servers, h("section", { hidden: !seesNodes }, h("h2", "Nodes"), grid, more)) };
}

function drawServers(element) {
  const card = (server) => {
    const [text, mood] = serverState(server);
    return h("div.node", h("div.name", h("b", server.name), h("span.tone", { class: mood }, text)));
  };
  element.replaceChildren(...(health.servers ? [h("h2", "Servers"), h("div.nodes", ...health.servers.map(card))] : []));
}

const isReady = (node) => node.status?.conditions?.some(({ type, status }) => type === "Ready" && status === "True");

// A word and a sentence, if something is wrong.
function nodeProblem(node) {
  const conditions = node.status?.conditions ?? [];
  if (!isReady(node)) return ["NotReady", conditions.find(({ type }) => type === "Ready")?.message || "is not reporting its status"];
  const pressed = conditions.find(({ type, status }) => /Pressure$|^AssignmentsNotApplied$|^NetworkUnavailable$/.test(type) && status === "True");
  return pressed && [pressed.type, pressed.message];
}

const trouble = (href, name, where, status, why, mood = "bad") =>
  h("li", h("a", { href }, name), h("span.dim", where), h("span.tone", { class: mood }, status), h("p", shortDigests(why ?? "")));

const alertItem = ({ name, severity, object, message }) =>
  trouble("#/alerts", object.name, `${singular(object.plural)}${object.namespace ? ` in ${object.namespace}` : ""}`, name, message, severity === "critical" ? "bad" : "moving");

// The pods of a failed Job stay, also after a later run has succeeded. While the failure matters, it is an alert.
const isOver = (row) => health.isServed && (owner(row.meta)?.kind === "Job" ? /^(Error|OOMKilled)$/ : /^Evicted$/).test(cell(row, "Status")) && owner(row.meta);

// Pods that do not get on, with those of the same owner together.
function unwell(rows) {
  const groups = new Map();
  for (const row of rows) {
    const [ready, all] = cell(row, "Ready").split("/");
    const mood = tone(cell(row, "Status"));
    const isYoung = Date.now() - Date.parse(row.meta.creationTimestamp) < PATIENCE_MS;
    const isUnready = cell(row, "Status") === "Running" && ready !== all;
    if (row.meta.deletionTimestamp || isOver(row) || (mood === "good" && !isUnready) || (mood !== "bad" && isYoung)) continue;
    const key = owner(row.meta)?.uid ?? row.meta.uid;
    if (!groups.has(key)) groups.set(key, { rows: [] });
    groups.get(key).rows.push(row);
  }
  return [...groups.values()];
}

// A ReplicaSet is called for its Deployment, with a hash of the template behind it.
function workloadOf(pod) {
  const { kind, name = pod.name } = owner(pod.meta) ?? {};
  return `${pod.namespace}/${kind === "ReplicaSet" ? name.replace(/-[^-]+$/, "") : name}`;
}

async function follow(element, namespace, ailing, onEnd) {
  const { KINDS, rollout } = await import("./workloads.js");
  const sources = KINDS.filter(({ resource }) => WORKLOADS.includes(resource.plural));
  const informers = sources.map(({ resource }) => collection({ ...resource, namespace }, { whole: true }));
  const lines = new Map();
  const draw = eachFrame(() => {
    const seen = new Set();
    informers.forEach((informer, i) => {
      for (const row of informer.rows.values()) {
        const { wanted, updated, ready, text, tone: mood } = rollout(row.object, sources[i].kind);
        const isExplained = updated === wanted && wanted - ready <= ailing.get(`${row.namespace}/${row.name}`);
        if (mood === "good" || !wanted || row.object.spec.paused || isExplained) continue;
        seen.add(row.meta.uid);
        if (!lines.has(row.meta.uid)) {
          const progress = bar();
          const says = h("span.dim");
          const href = hrefOf(sources[i].resource, row);
          lines.set(row.meta.uid, { progress, says, element: h("li", h("a", { href }, row.name), h("span.dim", row.namespace), progress.element, says) });
        }
        const line = lines.get(row.meta.uid);
        line.progress.set(ready, wanted, `${ready}/${wanted}`);
        setText(line.says, updated < wanted && ready ? `${text}, ${ready} ready` : text);
      }
    });
    for (const uid of lines.keys()) if (!seen.has(uid)) lines.delete(uid);
    element.hidden = !lines.size;
    element.replaceChildren(h("h2", "Rollouts"), h("ul", ...[...lines.values()].slice(0, PROBLEMS_MAX).map((line) => line.element)));
  });
  element.draw = draw;
  informers.forEach((informer) => onEnd(informer.subscribe(draw)));
}

// Every pod is a square in the picture of its node: thousands of elements would be slow, and a picture is not.
function drawNodes(grid, more, nodes, pods) {
  const byNode = new Map();
  for (const pod of pods) {
    const node = cell(pod, "Node");
    if (!byNode.has(node)) byNode.set(node, []);
    byNode.get(node).push(pod);
  }
  const rank = (row) => (nodeProblem(row.object) ? 0 : 1);
  // Numbers in names count by their value: n2 comes before n10.
  const keyed = [...nodes.rows.values()].map((row) => [rank(row) + row.name.replace(/\d+/g, (n) => n.padStart(20, "0")), row]);
  const all = keyed.sort(([a], [b]) => (a < b ? -1 : Number(a > b))).map(([, row]) => row);
  const colours = getComputedStyle(document.documentElement);
  const palette = Object.fromEntries(["good", "moving", "bad"].map((name) => [name, colours.getPropertyValue(`--${name}`)]));
  const cards = new Map([...grid.children].map((card) => [card.name, card]));
  const rows = all.slice(0, NODES_MAX);
  const shown = rows.map((row) => cards.get(row.name) ?? nodeCard(row));
  if (shown.length !== grid.childElementCount || shown.some((card, i) => card !== grid.children[i])) grid.replaceChildren(...shown);
  rows.forEach((row, i) => shown[i].draw(row, byNode.get(row.name) ?? [], palette));
  if (all.length > NODES_MAX) more.replaceChildren(h("a", { href: "#/api/v1/nodes" }, `All ${all.length} nodes`));
}

function nodeCard({ name }) {
  const status = h("span.tone");
  const count = h("span.dim");
  const [cpu, memory] = [bar({ isRoom: true }), bar({ isRoom: true })];
  const picture = h("canvas", { role: "img" });
  const card = h("div.node", h("div.name", h("a", { href: hrefOf({ plural: "nodes" }, { name }) }, name), status, count), h("div.bars", cpu.element, memory.element), picture);
  card.name = name;
  let pods = [];
  let perLine = 1;
  const at = (event) => pods[Math.floor(event.offsetY / (SQUARE + GAP)) * perLine + Math.floor(event.offsetX / (SQUARE + GAP))];
  picture.addEventListener("mousemove", (event) => {
    const pod = at(event);
    picture.title = pod ? `${pod.namespace}/${pod.name}: ${cell(pod, "Status")}` : "";
    picture.classList.toggle("pointed", Boolean(pod));
  });
  picture.addEventListener("click", (event) => {
    const pod = at(event);
    if (pod) location.hash = hrefOf({ plural: "pods" }, pod);
  });
  card.draw = (row, own, palette) => {
    pods = own;
    const problem = nodeProblem(row.object);
    const isClosed = row.object.spec.unschedulable;
    setText(status, problem ? problem[0] : isClosed ? "cordoned" : "Ready");
    status.className = `tone ${problem ? "bad" : isClosed ? "moving" : "good"}`;
    setText(count, plural(pods.length, "pod"));
    const last = usage.nodes.get(name);
    const room = usage.taken(row.object.status.allocatable);
    cpu.set(last?.cpu ?? 0, room.cpu, last ? `CPU ${Math.round((100 * last.cpu) / room.cpu)} %` : "CPU –");
    memory.set(last?.memory ?? 0, room.memory, last ? `memory ${Math.round((100 * last.memory) / room.memory)} %` : "memory –");
    const width = card.clientWidth - 24 || 240;
    perLine = Math.max(1, Math.floor((width + GAP) / (SQUARE + GAP)));
    const tones = pods.map((pod) => tone(cell(pod, "Status")));
    const key = `${width} ${palette.good} ${devicePixelRatio} ${tones.join("")}`;
    if (picture.key === key) return;
    picture.key = key;
    const height = Math.ceil(pods.length / perLine) * (SQUARE + GAP);
    picture.width = width * devicePixelRatio;
    picture.height = height * devicePixelRatio;
    picture.style.width = `${width}px`;
    picture.style.height = `${height}px`;
    picture.setAttribute("aria-label", `${plural(pods.length, "pod")}, ${tones.filter((own) => own === "bad").length} unhealthy`);
    const pen = picture.getContext("2d");
    pen.scale(devicePixelRatio, devicePixelRatio);
    tones.forEach((own, i) => {
      pen.fillStyle = palette[own];
      pen.fillRect((i % perLine) * (SQUARE + GAP), Math.floor(i / perLine) * (SQUARE + GAP), SQUARE, SQUARE);
    });
  };
  return card;
}
