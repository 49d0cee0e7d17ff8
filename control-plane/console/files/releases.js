// The releases of an application, and the way back to one. The server decides what a rollback changes.

import { transact } from "./actions.js";
import { withCode } from "./commands.js";
import { h } from "./dom.js";
import { table } from "./facts.js";
import { moment } from "./format.js";
import { hrefOf } from "./place.js";

export const RELEASES = { group: "copepod.io", plural: "releases" };

const TONES = { Succeeded: "good", Migrating: "moving", Progressing: "moving", Failed: "bad", RolledBack: "bad" };

const isUndone = ({ metadata }) => Object.keys(metadata.annotations ?? {}).some((key) => key.startsWith("undone.copepod.io/"));
const origin = ({ spec }) => spec.restores ?? spec.number;

// Of all releases of a namespace, those of the project that has these workloads. The newest is first.
export function releasesOf({ name, workloads }, all) {
  const isOwn = (member) => workloads.some((own) => own.plural === member.plural && own.name === member.name);
  const newestFirst = all.toSorted((a, b) => b.spec.number - a.spec.number);
  const project = (newestFirst.find(({ spec }) => spec.project === name) ?? newestFirst.find(({ spec }) => spec.objects?.some(isOwn)))?.spec.project;
  return newestFirst.filter(({ spec }) => spec.project === project);
}

const liveOf = (releases) => releases.find((release) => release.status?.rolledOutAt && !isUndone(release));

// Returns whether a rollback to the live release has an effect: it reverts edits, cancels a migration or ends an alert.
function needsRepair(releases) {
  const live = liveOf(releases);
  if (!live) return false;
  if (live.status.phase === "Succeeded" && live.status.changed?.length > 0) return true;

  const unwanted = releases.find(({ status }) => status?.phase === "Migrating") ?? problemOf(releases);
  return Boolean(unwanted) && unwanted !== live;
}

// Returns the failed release that nobody has followed up with another one.
function problemOf(releases) {
  const hasFailed = ({ status }) => ["Failed", "RolledBack"].includes(status?.phase);
  const last = releases.find((own) => hasFailed(own) || own.spec.cause !== "AutomaticRollback");
  return last && hasFailed(last) && !isUndone(last) ? last : undefined;
}

// Returns the release that `copepod rollback` selects. It must agree with `ReleaseHistory::rollback_target`.
export function rollbackTarget(releases) {
  const live = liveOf(releases);
  if (!live || needsRepair(releases)) return live;
  return releases.find((own) => own.status?.phase === "Succeeded" && !isUndone(own) && origin(own) < origin(live));
}

// Returns the releases that a rollback can return to.
export const targetsOf = (releases) => releases.filter((own) => (own === liveOf(releases) ? needsRepair(releases) : own.status?.phase === "Succeeded"));

function describe({ spec }) {
  const back = `to ${spec.restores}`;
  const cause = { Apply: "apply", Variables: "variables", Rollback: `rollback ${back}`, AutomaticRollback: `automatic rollback ${back}`, Adopted: "what ran before" }[spec.cause];
  return [cause ?? spec.cause, spec.note].filter(Boolean).join(": ");
}

const shortCommit = (commit = "") => commit.replace(/^([0-9a-f]{7})[0-9a-f]+/, "$1");

// Without `chosen`, it selects the same release as `copepod rollback`, or else the newest that can be restored.
export function rollBack(releases, chosen = null) {
  const targets = targetsOf(releases);
  const first = chosen ?? rollbackTarget(releases) ?? targets[0];
  const label = (own) => [own.spec.number, moment(own.metadata.creationTimestamp, false), shortCommit(own.spec.commit), describe(own)].filter(Boolean).join(" · ");
  const choice = h("select", { name: "release" }, ...targets.map((own) => h("option", { value: own.spec.number, selected: own.spec.number === first.spec.number }, label(own))));
  const { project } = first.spec;
  const prepare = async () => ({ manager: "copepod", objects: [], release: { namespace: first.metadata.namespace, project, rollbackTo: Number(choice.value) } });
  const text = "Workloads, cron jobs and variables go back together. Data does not, and no migration runs.";
  transact({ title: `Roll back ${project}`, text, verb: "Roll back", fields: [h("label.entry", h("span", "To release"), choice)], prepare });
}

function stateOf(release, isLive) {
  const { phase, message, failure, changed = [] } = release.status ?? {};
  const word = isUndone(release) ? "undone" : (phase?.replace(/(?<=.)[A-Z]/g, " $&").toLowerCase() ?? "");
  const pod = failure?.pod && { namespace: release.metadata.namespace, name: failure.pod };
  const log = pod && [" ", h("a", { href: `${hrefOf({ plural: "pods" }, pod)}?tab=logs` }, "log")];
  return [
    h("span.tone", { class: TONES[phase] ?? "" }, isLive && phase === "Succeeded" ? "live" : `${word}${isLive ? ", live" : ""}`),
    message && (phase !== "Succeeded" || failure) && h("p.dim", withCode(message), log),
    isLive && changed.length > 0 && h("p.dim", `changed since: ${changed.join(", ")}`),
  ];
}

export function releaseTable(releases, mayChange) {
  const [live, targets] = [liveOf(releases), targetsOf(releases)];
  const rows = releases.map((own) => [
    h("a", { href: hrefOf(RELEASES, own.metadata) }, String(own.spec.number)),
    stateOf(own, own === live),
    describe(own),
    h("code", shortCommit(own.spec.commit)),
    own.spec.user,
    moment(own.metadata.creationTimestamp, false),
    mayChange && targets.includes(own) && h("button", { onclick: () => rollBack(releases, own), "aria-label": `Roll back to release ${own.spec.number}` }, "Roll back"),
  ]);
  return table("Releases", ["Release", "State", "Change", "Commit", "By", "When", ""], rows);
}
