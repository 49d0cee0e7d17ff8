// Volumes with their size and their other copies, backup schedules, and what fills the disks of machines.

import { bar } from "./charts.js";
import { withCode } from "./commands.js";
import { h } from "./dom.js";
import { isGood, table } from "./facts.js";
import { age, bytes, digits, moment, plural, quantity, tone } from "./format.js";
import { collection } from "./informer.js";
import { List } from "./list.js";
import { listPanel, NAME, NAMESPACE } from "./lists.js";
import { can, hrefOf, linkTo } from "./place.js";
import { isUnsupported, poll } from "./polling.js";

const CLAIMS = { plural: "persistentvolumeclaims" };
const VOLUMES = { plural: "persistentvolumes" };
const SCHEDULES = { group: "copepod.io", plural: "backupschedules" };

// Nodes may have to walk through all files to measure them, and a list of backups reads their repositories.
const MEASURE_MS = 120_000;

const BACKUP_COLUMNS = [
  { ...NAME, title: "Volume" },
  NAMESPACE,
  { title: "Taken", width: "8rem", isDown: true, text: ({ taken }) => moment(taken, false), sort: ({ taken }) => taken },
  { title: "State", width: "1.5fr", text: backupState, tone: (backup) => (isUsable(backup) ? "good" : "bad") },
  { title: "Size", width: "5rem", rank: 1, class: "number", text: ({ nBytes }) => bytes(nBytes), sort: ({ nBytes }) => nBytes },
  { title: "Files", width: "5rem", rank: 6, class: "number", text: ({ nFiles }) => digits(nFiles), sort: ({ nFiles }) => nFiles },
  { title: "Schedule", width: "1fr", rank: 5, text: ({ schedule }) => schedule },
];

const CONSUMERS = {
  Volume: "volume",
  Standby: "standby of",
  OldCopy: "old copy of",
  Snapshots: "volume snapshots",
  Images: "images",
  Logs: "logs",
  Containers: "containers' own files",
  ServerData: "the server's data",
  Reserved: "reserved for root",
};

export function storage(context) {
  const panels = { Volumes: volumesPanel, Backups: backupsPanel, ...(context.seesNodes && { Disks: ({ onEnd }) => disksPanel(onEnd) }) };
  const title = Object.keys(panels).find((name) => name === context.query.get("tab")) ?? "Volumes";
  const tabs = Object.keys(panels).map((name) => h("a", { href: `#/storage?tab=${name}`, "aria-current": name === title }, name));

  return { title, element: h("div", h("h1", "Storage"), h("div.tabs", tabs), panels[title](context)) };
}

// Returns the columns for rows {namespace, name, object} of PVCs, and calls `changed` when their contents change.
export function volumeColumns(namespace, onEnd, changed) {
  let sizes = {};
  let backups = null;
  let nodes = new Map();

  poll(`/copepod/v1/disks?${new URLSearchParams({ show: "claims", namespace })}`, MEASURE_MS, onEnd, (answer) => {
    sizes = answer?.claims ?? {};
    changed();
  });
  followBackups(namespace, onEnd, (current) => {
    backups = current;
    changed();
  });
  followIfAllowed(VOLUMES, onEnd, (objects) => {
    nodes = new Map(objects.map((volume) => [volume.metadata.name, nodeOfVolume(volume)]));
    changed();
  });

  const used = (row) => sizes[`${row.namespace}/${row.name}`];
  return [
    stateColumn("State", "6rem", ({ status }) => ({ text: status?.phase, tone: tone(status?.phase) })),
    { title: "Used", width: "5rem", rank: 1, class: "number", isDown: true, text: (row) => (used(row) === undefined ? "" : bytes(used(row))), sort: (row) => used(row) ?? -1 },
    { title: "Size", width: "5rem", rank: 6, class: "number", text: ({ object }) => bytes(sizeOf(object)), sort: ({ object }) => sizeOf(object) },
    { title: "Node", width: "6rem", rank: 5, text: ({ object }) => nodes.get(object.spec.volumeName) ?? "" },
    { ...stateColumn("Last backup", "1.5fr", (claim) => backupOf(claim, backups)), rank: 2 },
    { ...stateColumn("Standby", "1.3fr", standbyOf), rank: 7 },
  ];
}

// Returns the age of a PVC's last complete backup, as a text and a tone. `backups` is null until it has been read.
export function backupOf({ metadata }, backups) {
  if (!backups) return { text: "", tone: "" };

  const own = backups.items.filter((backup) => backup.claimUid === metadata.uid && !backup.isOfOtherCluster);
  const complete = own.find(isUsable);
  if (complete && complete === own[0]) return { text: `${age(complete.taken)} ago`, tone: "" };
  if (complete) return { text: `${age(complete.taken)} ago; a later one failed`, tone: "bad" };
  if (own.length) return { text: "none is complete", tone: "bad" };
  if (backups.warnings.length) return { text: "unknown", tone: "" };
  return metadata.annotations?.["copepod.io/backup"] === "not-needed" ? { text: "not needed", tone: "" } : { text: "none", tone: "moving" };
}

const isUsable = ({ hasData, isComplete, isDamaged }) => hasData && isComplete && !isDamaged;

// Calls `show({items, warnings})` with the backups of PVCs, newest first, as `copepod backup list` has them.
function followBackups(namespace, onEnd, show) {
  poll(`/copepod/v1/volume-backups?${new URLSearchParams({ namespace })}`, MEASURE_MS, onEnd, (answer, error) => {
    if (answer) show({ items: answer.items, warnings: [...answer.warnings, ...answer.damaged.map((id) => `Backup ${id} is damaged.`)] });
    else show({ items: [], warnings: [isUnsupported(error) ? "Listing backups needs a Copepod cluster." : error.message] });
  });
}

function volumesPanel(context) {
  const columns = [NAME, NAMESPACE, ...volumeColumns(context.namespace, context.onEnd, () => panel.draw())];
  const panel = listPanel(CLAIMS, { ...context, columns, options: { whole: true }, noun: "volumes" });
  return panel.element;
}

function backupsPanel({ namespace, onEnd }) {
  const schedules = h("div");
  followIfAllowed(SCHEDULES, onEnd, (objects) => {
    const rows = table("Schedules", ["Name", "State", "Last complete backup", "When", "Volumes", "Destination"], objects.map(scheduleRow));
    schedules.replaceChildren(rows || h("p.warning", withCode("No backups are scheduled. Create a schedule with `copepod backup schedule nightly s3://BUCKET/PREFIX --password-file FILE`")));
  });

  const notes = h("div");
  const list = new List({ columns: BACKUP_COLUMNS, sort: 2, hrefOf: (row) => hrefOf(CLAIMS, row), label: "backups" });
  list.setRows([], "Loading…");
  onEnd(() => list.close());
  followBackups(namespace, onEnd, ({ items, warnings }) => {
    const hint = items.length ? h("p.dim", withCode(`To restore one into a new PVC, run \`copepod volume restore VOLUME --at TIME --to-claim NAME -n ${namespace || "NAMESPACE"}\``)) : "";
    notes.replaceChildren(...warnings.map((warning) => h("p.warning", withCode(warning))), hint);
    list.setRows(items.map((backup) => ({ ...backup, name: backup.claim })), "No backup of a volume was found.");
  });

  return h("section", schedules, h("h2", "Backups of volumes"), notes, list.element);
}

function backupState({ state, isOfOtherCluster, isOfDeletedNamespace }) {
  return [state, isOfOtherCluster && "of another cluster", isOfDeletedNamespace && "of a deleted namespace"].filter(Boolean).join(", ");
}

function scheduleRow(schedule) {
  const { metadata, spec, status } = schedule;
  const state = scheduleState(schedule);
  const doubts = (status?.conditions ?? []).filter((condition) => condition.type !== "BackedUp" && !isGood(condition));

  return [
    h("a", { href: hrefOf(SCHEDULES, metadata) }, metadata.name),
    [h("span.tone", { class: state.tone }, state.text), h("p.dim", withCode(lastResult(schedule)?.message)), doubts.map(({ message }) => h("p.warning", withCode(message)))],
    status?.lastSuccessfulTime ? moment(status.lastSuccessfulTime, false) : "never",
    [h("code", spec.schedule), ` ${spec.timeZone || "UTC"}`],
    spec.volumes || "none",
    spec.destination,
  ];
}

const lastResult = ({ status }) => status?.conditions?.find(({ type }) => type === "BackedUp");

export function scheduleState(schedule) {
  const isDamaged = schedule.status?.conditions?.some(({ type, status }) => type === "RepositoryDamaged" && status === "True");
  if (isDamaged) return { text: "RepositoryDamaged", tone: "bad" };

  const result = lastResult(schedule);
  if (schedule.spec.suspend) return { text: "Suspended", tone: "moving" };
  return { text: result?.reason ?? "Pending", tone: { True: "good", False: "bad" }[result?.status] ?? "moving" };
}

function disksPanel(onEnd) {
  const element = h("section", h("p.note", "Measuring…"));

  poll("/copepod/v1/disks?show=consumers", MEASURE_MS, onEnd, (answer, error) => {
    if (answer) element.replaceChildren(h("div.disks", answer.machines.map(machineCard)));
    else element.replaceChildren(h("p.note", isUnsupported(error) ? "Showing disks needs a Copepod cluster." : error.message));
  });
  return element;
}

function machineCard({ machine, disks }) {
  return h("div.node", h("b", linkTo(machine)), disks.length ? disks.map(diskDetails) : h("p.warning", "The machine does not respond."));
}

function diskDetails({ path, capacityBytes, availableBytes, growthBytesPerDay, secondsUntilFull, consumers }) {
  const usedBytes = capacityBytes - availableBytes;
  const fill = bar({ isRoom: true });
  fill.set(usedBytes, capacityBytes, `${bytes(usedBytes)} of ${bytes(capacityBytes)}, ${bytes(availableBytes)} free`);

  const trend = growthBytesPerDay ? h("p", `It grows by ${bytes(growthBytesPerDay)} a day, and would be full in ${timeUntilFull(secondsUntilFull)}.`) : "";
  const items = consumers.map((consumer) => h("li", h("span", consumerName(consumer)), h("span.number", Number.isFinite(consumer.bytes) ? bytes(consumer.bytes) : "not measured yet")));
  return [h("p.dim", path), h("div.bars", fill.element), trend, h("ul", items)];
}

function timeUntilFull(seconds) {
  const hours = Math.floor(seconds / 3600);
  if (hours > 365 * 24) return "more than a year";
  if (hours >= 48) return plural(Math.floor(hours / 24), "day");
  return hours >= 2 ? plural(hours, "hour") : "less than 2 hours";
}

function consumerName({ kind, namespace, name }) {
  const label = CONSUMERS[kind] ?? "other files";
  if (!name) return label.replace(/ of$/, " of a volume");
  if (kind === "Containers") return [label, ", mostly of ", linkTo({ plural: "pods", namespace, name })];
  return [label, " ", h("a", { href: hrefOf(namespace ? CLAIMS : VOLUMES, { namespace, name }) }, name), namespace && h("span.dim", ` in ${namespace}`)];
}

const stateColumn = (title, width, stateOf) => ({ title, width, text: ({ object }) => stateOf(object).text, tone: ({ object }) => stateOf(object).tone });

const sizeOf = ({ spec, status }) => quantity(status?.capacity?.storage ?? spec.resources?.requests?.storage);

function nodeOfVolume({ spec }) {
  const requirements = spec.nodeAffinity?.required?.nodeSelectorTerms.flatMap((term) => [...(term.matchExpressions ?? []), ...(term.matchFields ?? [])]);
  return requirements?.find(({ key, operator }) => operator === "In" && ["kubernetes.io/hostname", "metadata.name"].includes(key))?.values.join(", ");
}

function standbyOf({ metadata, status }) {
  const standby = status?.conditions?.find(({ type }) => type === "Standby");
  if (!standby) return { text: "none", tone: "" };

  const copy = standby.lastProbeTime ? `on ${metadata.annotations?.["local.copepod.io/standby-node"]}, ${age(standby.lastProbeTime)} old` : "none yet";
  const text = standby.reason === "UpToDate" ? copy : `${copy} (${standby.reason})`;
  if (standby.status === "True") return { text, tone: "good" };
  return { text, tone: ["FirstCopy", "Waiting"].includes(standby.reason) ? "moving" : "bad" };
}

// Calls `show` with all objects of a cluster-wide kind at each change, if the user may list them.
async function followIfAllowed(resource, onEnd, show) {
  const ended = new Promise((resolve) => onEnd(resolve));
  if (!(await can("list", resource))) return;

  const unsubscribe = collection(resource, { whole: true }).subscribe(({ rows, isComplete }) => {
    if (isComplete) show([...rows.values()].map((row) => row.object));
  });
  await ended;
  unsubscribe();
}
