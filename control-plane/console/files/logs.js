// A container's log, followed. Only the lines in sight are in the page, so that it may have many thousands.

import { lines, pathOf, pause } from "./api.js";
import { eachFrame, h, setText } from "./dom.js";
import { plural } from "./format.js";

const ROW = 18;
const TAIL = 2000;
const LINES_MAX = 100_000;
const RETRY_MS = 2000;

// Colours and cursor movement, which are for terminals.
const ESCAPES = /\x1b\[[0-9;:?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)|[\x00-\x08\x0b-\x1f]/g;

// Fractions of seconds come without their last zeros.
const sortable = (time) => time.replace(/(?:\.(\d+))?Z$/, (_, digits = "") => `.${digits.padEnd(9, "0")}Z`);

export function logs(pod, onEnd) {
  const { namespace, name } = pod.metadata;
  const containers = [...pod.spec.containers, ...(pod.spec.initContainers ?? []), ...(pod.spec.ephemeralContainers ?? [])].map((own) => own.name);
  const container = h("select", { "aria-label": "Container" }, ...containers.map((own) => h("option", own)));
  const previous = h("input", { type: "checkbox" });
  const times = h("input", { type: "checkbox" });
  const search = h("input", { type: "search", placeholder: "Filter lines", "aria-label": "Filter lines" });
  const state = h("span.dim", { role: "status" });
  const shown = h("div.lines");
  const room = h("div.room", shown);
  const frame = h("div.log", { tabindex: "0", role: "log", "aria-label": `Log of ${name}` }, room);
  let all = [];
  let found = all;
  let follows = true;
  let stop;

  const matches = ({ text }) => text.toLowerCase().includes(search.value.toLowerCase());
  const draw = eachFrame(() => {
    const count = search.value ? `${found.length} of ${plural(all.length, "line")}` : plural(all.length, "line");
    setText(state, note ? `${count} · ${note}` : count);
    room.style.height = `${found.length * ROW}px`;
    if (follows) frame.scrollTop = frame.scrollHeight;
    const first = Math.max(0, Math.floor(frame.scrollTop / ROW) - 4);
    const last = Math.min(found.length, first + Math.ceil(frame.clientHeight / ROW) + 8);
    shown.style.transform = `translateY(${first * ROW}px)`;
    while (shown.childElementCount > last - first) shown.lastChild.remove();
    while (shown.childElementCount < last - first) shown.append(h("div"));
    for (let i = first; i < last; i++) {
      const { time, text } = found[i];
      setText(shown.children[i - first], times.checked ? `${time.slice(0, 23).replace("T", " ")}  ${text}` : text);
    }
  });
  let note = "";
  const say = (text) => {
    note = text;
    draw();
  };
  const filter = () => {
    found = search.value ? all.filter(matches) : all;
    draw();
  };

  const read = async () => {
    stop?.abort();
    const { signal } = (stop = new AbortController());
    all = [];
    filter();
    let since = "";
    while (!signal.aborted) {
      const query = new URLSearchParams({ container: container.value, follow: !previous.checked, timestamps: true, tailLines: TAIL });
      if (previous.checked) query.set("previous", true);
      if (since) query.set("sinceTime", since.replace(/\.\d+Z$/, "Z"));
      try {
        say(all.length ? note : "reading…");
        for await (const part of lines(`${pathOf({ plural: "pods", namespace, name })}/log?${query}`, "*/*", signal)) {
          const news = part.map((line) => {
            const end = line.indexOf(" ");
            return { time: line.slice(0, end), text: line.slice(end + 1).replace(ESCAPES, "") };
          });
          const fresh = since ? news.filter(({ time }) => sortable(time) > sortable(since)) : news;
          if (!fresh.length) continue;
          since = fresh.at(-1).time;
          for (const line of fresh) all.push(line);
          if (search.value) found.push(...fresh.filter(matches));
          if (all.length > LINES_MAX) {
            all.splice(0, all.length - LINES_MAX * 0.9);
            filter();
          }
          say("followed");
        }
        if (signal.aborted) return;
        say(previous.checked ? "previous container" : "end of log");
      } catch (error) {
        if (signal.aborted) return;
        say(error.message);
      }
      if (previous.checked) return;
      await pause(RETRY_MS);
    }
  };

  const save = () => {
    const url = URL.createObjectURL(new Blob(all.map(({ time, text }) => `${time} ${text}\n`), { type: "text/plain" }));
    h("a", { href: url, download: `${name}-${container.value}.log` }).click();
    setTimeout(() => URL.revokeObjectURL(url), 10_000);
  };

  frame.addEventListener("scroll", () => {
    follows = frame.scrollTop + frame.clientHeight > frame.scrollHeight - 2 * ROW;
    draw();
  });
  search.addEventListener("input", filter);
  times.addEventListener("change", draw);
  previous.addEventListener("change", read);
  container.addEventListener("change", read);
  const observer = new ResizeObserver(draw);
  observer.observe(frame);
  read();
  onEnd(() => {
    stop.abort();
    observer.disconnect();
  });
  const choice = containers.length > 1 ? container : "";
  return h("section", h("div.filter", choice, search, h("label", times, " timestamps"), h("label", previous, " previous container"), h("button", { onclick: save }, "Save"), state), frame);
}
