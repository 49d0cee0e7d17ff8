// What is wrong with an object and what to do about it, as the server diagnoses it for `copepod why`.

import { get, getText, pathOf } from "./api.js";
import { withCode } from "./commands.js";
import { h } from "./dom.js";
import { moment, plainText } from "./format.js";
import { linkTo } from "./place.js";

const LAST_LINES = 8;

// A pod of a workload may begin to fail while the workload itself does not change.
const INTERVAL_MS = 5000;

// A server without a diagnosis leaves a pod's own words.
function fromStatus({ status }, object) {
  const waits = [...(status.initContainerStatuses ?? []), ...(status.containerStatuses ?? [])].map((own) => own.state?.waiting);
  const all = [status, ...waits, ...(status.conditions ?? []).filter((own) => own.status === "False")];
  return all.filter((own) => own?.message).map(({ message }) => ({ object, message }));
}

async function findingsOf({ group = "", plural, namespace = "", name }) {
  try {
    return (await get(`/copepod/v1/diagnosis?${new URLSearchParams({ group, plural, namespace, name })}`)).findings;
  } catch (error) {
    if (![403, 404].includes(error.code) || plural !== "pods") throw error;
    return fromStatus(await get(pathOf({ plural, namespace, name })), { plural, namespace, name });
  }
}

// The first finding that says that something is wrong now. What is stopped on purpose waits for nothing.
export function faultAmong(findings) {
  const isStopped = findings.some(({ cause }) => cause === "Suspended");
  const harmless = ["Remark", "Hidden", "Suspended", ...(isStopped ? ["Waiting"] : [])];
  return findings.find(({ cause, past }) => !past && !harmless.includes(cause));
}

async function explain({ cause, object, container, message, details = [], cures = [], log, past }, about, isOneOfMany) {
  const isOther = isOneOfMany || object.name !== about.name || object.plural !== about.plural;
  const query = new URLSearchParams({ container, tailLines: String(LAST_LINES), previous: String(log === "previous"), masked: "true" });
  const lines = log ? await getText(`${pathOf(object)}/log?${query}`).catch(() => "") : "";
  const first = h(cause === "Remark" ? "p.dim" : "p", past && h("span.dim", `${moment(past)}: `), isOther && [linkTo(object, about.namespace), " "], container && h("b", `${container}: `), withCode(message));
  return h("div", first, details.map((line) => h("p", withCode(line))), lines.trim() && h("pre", lines.trimEnd().split("\n").map(plainText).join("\n")), cures.map((cure) => h("p.dim", withCode(cure))));
}

// A panel that is there while something is wrong with one of these objects, or was a moment ago. On a page that already lists
// the problems, it `isFolded` and gives no verdict of its own.
export function why(objects, onEnd, isFolded = false) {
  const element = h(isFolded ? "details.why" : "section.why", { hidden: true });
  let [timer, shown] = [0, ""];
  const ask = async () => {
    const all = await Promise.all(objects.map((about) => findingsOf(about).then((own) => own.map((finding) => [finding, about]), () => [])));
    // A workload and its Service may have the same trouble.
    const found = [...new Map(all.flat().map((pair) => [JSON.stringify(pair[0]), pair])).values()];
    if (JSON.stringify(found) !== shown) {
      shown = JSON.stringify(found);
      const isOver = !isFolded && found.every(([finding]) => finding.past);
      const isWrong = !isFolded && faultAmong(found.map(([finding]) => finding));
      const heading = isFolded ? h("summary", "Diagnosis and notes") : h("h2", isWrong ? "Why" : isOver ? "Earlier" : "Notes");
      element.replaceChildren(heading, ...(await Promise.all(found.map(([finding, about]) => explain(finding, about, objects.length > 1)))));
      element.classList.toggle("past", isOver);
      element.classList.toggle("notes", !isWrong && !isOver);
      element.hidden = !found.length;
    }
    if (timer !== null) timer = setTimeout(ask, INTERVAL_MS + 500 * objects.length);
  };
  ask();
  onEnd(() => {
    clearTimeout(timer);
    timer = null;
  });
  return element;
}
