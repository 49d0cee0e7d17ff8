// What the failure of each node would lead to, as the leader has last rehearsed it. `copepod plan --lose` prints the same lines.

import { withCode } from "./commands.js";
import { h } from "./dom.js";
import { moment } from "./format.js";
import { isUnsupported, poll } from "./polling.js";

const INTERVAL_MS = 10_000;

const CONSEQUENCES = {
  ok: "no lasting outage",
  "only-node": "no other node",
  "no-quorum": "quorum is lost",
  "no-room": "pods find no room",
  "all-replicas": "all replicas are lost",
  "volumes-down": "volumes are down",
  "pods-down": "pods stay down",
};

// Calls `show(report, error)` at each change. Each loss has `isStale` if the cluster has changed since its rehearsal.
export function followLosses(onEnd, show) {
  poll("/copepod/v1/node-loss", INTERVAL_MS, onEnd, (report, error) => {
    for (const loss of report?.nodes ?? []) loss.isStale = !report.isCurrent;
    show(report, error);
  });
}

// Returns the consequences of a loss in a few words. What users have chosen, such as a local volume, has a neutral tone.
export function lossSummary({ summary = "", isAtRisk = false, isStale = false } = {}) {
  const consequences = summary.split(",").map((word) => CONSEQUENCES[word] ?? word).join(", ");
  const text = isStale ? `${consequences} (stale)` : consequences;
  if (isAtRisk) return { text, tone: "moving" };
  return { text, tone: summary === "ok" && !isStale ? "good" : "" };
}

// Returns a section about one node. Without a name, it is about all nodes that affect the user.
export function lossPanel(onEnd, name = "") {
  const element = h("section.losses", { hidden: true });

  followLosses(onEnd, (report, error) => {
    const losses = (report?.nodes ?? []).filter(({ node }) => !name || node === name);
    const expanded = new Set([name, ...[...element.querySelectorAll("details[open]")].map((details) => details.dataset.node)]);
    const items = losses.map((loss) => lossItem(loss, expanded.has(loss.node)));

    element.hidden = isUnsupported(error) || !(name || losses.length);
    element.replaceChildren(
      h("h2", name ? "If this node fails" : "If a node fails"),
      items.length ? h("ul.cards", items) : "",
      h("p.dim", withCode(error?.message ?? footnote(report, losses, name))),
    );
  });
  return element;
}

function lossItem(loss, open) {
  const { text, tone } = lossSummary(loss);
  const summary = h("summary", h("b", loss.node), " ", h("span.tone", { class: tone }, text));
  const lines = loss.lines.length ? loss.lines : ["No workload would lose a pod."];

  return h("li", h("details", { open, "data-node": loss.node }, summary, lines.map((line) => h("p", withCode(line))), loss.advice.map((line) => h("p.dim", withCode(line)))));
}

function footnote({ rehearsedAt, isCurrent }, losses, name) {
  if (!losses.length) return `There is no rehearsal for this node. If it is Ready, \`copepod plan --lose ${name}\` runs one now.`;
  return `Rehearsed at ${moment(rehearsedAt)}.${isCurrent ? "" : " The placement of pods has changed since then."}`;
}
