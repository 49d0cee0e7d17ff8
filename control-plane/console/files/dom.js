// Makes elements. Text is always set as text: there is no way here to have it read as markup.

const SVG = "http://www.w3.org/2000/svg";

// h("a.name", {href, onclick, class: …}, "text", child, …): properties that begin with "on" are listeners.
export function h(tag, ...rest) {
  const [name, ...classes] = tag.split(".");
  const element = document.createElement(name);
  if (classes.length) element.className = classes.join(" ");
  return fill(element, rest);
}

export function svg(tag, ...rest) {
  return fill(document.createElementNS(SVG, tag), rest);
}

function fill(element, rest) {
  const isOptions = rest[0] && Object.getPrototypeOf(rest[0]) === Object.prototype;
  if (isOptions) {
    for (const [name, value] of Object.entries(rest.shift())) {
      if (value === undefined || value === null || value === false) continue;
      if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
      else if (name === "class") element.classList.add(...value.split(" ").filter(Boolean));
      else if (name === "value") element.value = value;
      else element.setAttribute(name, value === true ? "" : value);
    }
  }
  element.append(...rest.flat(9).filter((child) => child !== undefined && child !== null && child !== false));
  return element;
}

// Sets a text only if it differs, which spares the browser a layout.
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

let isShown = false;

// Marks when the page had something to show, for whoever measures that: performance.getEntriesByName("shown").
export function shownOnce() {
  if (!isShown) performance.mark("shown");
  isShown = true;
}

// A drawing that takes longer is followed by a pause, so that the page stays quick while thousands of objects change.
// The first ones are slow for another reason, the browser's cold start, and people wait for them.
const SLOW_MS = 8;

// Whether a drawing is under way. What it asks for belongs to the same frame: an informer tells a view, which draws.
let isInFrame = false;

// Calls `draw` once before the next frame, however often it is asked for. Hidden pages have no frames.
export function eachFrame(draw) {
  let isAsked = false;
  let rest = 0;
  const run = () => {
    isAsked = false;
    const began = performance.now();
    isInFrame = true;
    try {
      draw();
    } finally {
      isInFrame = false;
    }
    const took = performance.now() - began;
    rest = isShown && took > SLOW_MS ? 4 * took : 0;
  };
  return () => {
    if (isAsked) return;
    isAsked = true;
    if (document.hidden) setTimeout(run, 250);
    else if (rest) setTimeout(() => requestAnimationFrame(run), rest);
    else if (isInFrame) queueMicrotask(run);
    else requestAnimationFrame(run);
  };
}
