// Curves and bars: what is used, over time and of what there is.

import { h, svg } from "./dom.js";

const [WIDTH, HEIGHT] = [600, 96];

export const SPAN_MS = 60 * 60 * 1000;

// A curve of samples {at, value} of the last hour, below the line of what there is.
export class Curve {
  constructor(title, format) {
    this.format = format;
    this.area = svg("path", { class: "area" });
    this.line = svg("path", { class: "line" });
    this.value = h("strong");
    this.of = h("span.dim");
    this.since = h("span.dim");
    const drawing = svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" }, this.area, this.line);
    this.element = h("figure.curve", h("figcaption", h("span", title), this.value, this.of), drawing, h("div.axis", this.since, h("span.dim", "now")));
  }

  draw(samples, capacity) {
    const last = samples.at(-1);
    if (!last) {
      this.value.textContent = "–";
      this.of.textContent = "no metrics yet";
      return;
    }
    const now = last.at;
    // The axis grows with the history, so that the first minutes are no dot in a corner.
    const span = Math.min(SPAN_MS, Math.max(2 * 60_000, now - samples[0].at));
    const most = Math.max(...samples.map((sample) => sample.value));
    const top = Math.max(Math.min(capacity || Infinity, most * 1.6), most * 1.05) || 1;
    const x = (at) => (WIDTH * (1 - (now - at) / span)).toFixed(1);
    const y = (value) => (HEIGHT - 2 - (HEIGHT - 6) * (value / top)).toFixed(1);
    const shown = samples.filter((sample) => now - sample.at <= span);
    const points = shown.map((sample) => `${x(sample.at)},${y(sample.value)}`);
    if (points.length === 1) points.unshift(`${WIDTH - 4},${y(last.value)}`);
    this.line.setAttribute("d", `M${points.join("L")}`);
    this.area.setAttribute("d", `M${points[0].split(",")[0]},${HEIGHT}L${points.join("L")}L${WIDTH},${HEIGHT}Z`);
    this.value.textContent = this.format(last.value);
    this.of.textContent = capacity ? `of ${this.format(capacity)} · ${Math.round((100 * last.value) / capacity)} %` : "";
    this.since.textContent = `${Math.round(span / 60_000)} min ago`;
  }
}

// How much of something is there: of a rollout, or of room, which should not be used up.
export function bar({ isRoom = false } = {}) {
  const used = h("i");
  const text = h("span");
  const element = h("div.bar", used, text);
  return {
    element,
    set(value, all, label) {
      const share = all ? Math.min(1, value / all) : 0;
      used.style.width = `${(share * 100).toFixed(1)}%`;
      element.classList.toggle("full", isRoom && share > 0.9);
      text.textContent = label;
    },
  };
}
