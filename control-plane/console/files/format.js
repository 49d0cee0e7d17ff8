// Formats ages, quantities and states as kubectl does.

const UNITS = { n: 1e-9, u: 1e-6, m: 1e-3, "": 1, k: 1e3, M: 1e6, G: 1e9, T: 1e12, P: 1e15, E: 1e18 };
const BINARY = { Ki: 2 ** 10, Mi: 2 ** 20, Gi: 2 ** 30, Ti: 2 ** 40, Pi: 2 ** 50, Ei: 2 ** 60 };

// A Kubernetes quantity such as "250m" or "64Mi" as a number.
export function quantity(text) {
  const match = /^([+-]?[0-9.]+)(?:([numkMGTPE]|[KMGTPE]i)|[eE]([+-]?[0-9]+))?$/.exec(String(text ?? "0"));
  if (!match) return 0;
  const [, number, unit = "", exponent = "0"] = match;
  return Number(number) * (BINARY[unit] ?? UNITS[unit] ?? 1) * 10 ** Number(exponent);
}

export function bytes(n) {
  const [unit, size] = Object.entries(BINARY).findLast(([, size]) => n >= size) ?? ["B", 1];
  const value = n / size;
  return `${value < 10 && unit !== "B" ? value.toFixed(1) : Math.round(value)} ${unit}${unit === "B" ? "" : "B"}`;
}

// Processor time in cores, with as many digits as say something.
export function cores(n) {
  if (n && n < 0.001) return `${(n * 1000).toFixed(1)}m`;
  if (n < 0.1) return `${Math.round(n * 1000)}m`;
  return n < 10 ? n.toFixed(2) : n.toFixed(n < 100 ? 1 : 0);
}

// The time since a moment, in one or two units.
export function age(timestamp, now = Date.now()) {
  const s = Math.max(0, Math.floor((now - Date.parse(timestamp)) / 1000));
  if (Number.isNaN(s)) return "";
  const [m, hours, d] = [Math.floor(s / 60), Math.floor(s / 3600), Math.floor(s / 86400)];
  if (s < 120) return `${s}s`;
  if (m < 10) return s % 60 ? `${m}m${s % 60}s` : `${m}m`;
  if (m < 180) return `${m}m`;
  if (hours < 8) return m % 60 ? `${hours}h${m % 60}m` : `${hours}h`;
  if (hours < 48) return `${hours}h`;
  if (d < 8) return hours % 24 ? `${d}d${hours % 24}h` : `${d}d`;
  return d < 730 ? `${d}d` : `${Math.floor(d / 365)}y`;
}

// A time on this machine's clock, with its date unless it is today.
export function moment(time, hasSeconds = true) {
  const at = new Date(time);
  const two = (n) => String(n).padStart(2, "0");
  const day = at.toDateString() === new Date().toDateString() ? "" : `${at.toDateString().slice(4, 10)} `;
  return `${day}${two(at.getHours())}:${two(at.getMinutes())}${hasSeconds ? `:${two(at.getSeconds())}` : ""}`;
}

// Returns a time as the value of an input of the type datetime-local.
export const localText = (time) => (Date.parse(time) ? new Date(Date.parse(time) - new Date(time).getTimezoneOffset() * 60_000).toISOString().slice(0, 16) : "");

// A line without colours and cursor movement, which are for terminals.
export const plainText = (line) => line.replace(/\x1b\[[0-9;:?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)|[\x00-\x08\x0b-\x1f]/g, "");

// Twelve digits of a digest tell images apart, as in Docker's lists.
export const shortDigests = (text) => text.replace(/(sha256:[0-9a-f]{12})[0-9a-f]{52}/g, "$1");

// Lists the images of a pod template with their pins, because two revisions may differ in nothing else.
export function pinnedImages({ metadata, spec }) {
  const pin = (name) => metadata?.annotations?.[`digest.copepod.io/${name}`]?.replace(/^[^@]*/, "") ?? "";
  return shortDigests(spec.containers.map(({ name, image }) => image + pin(name)).join(", "));
}

export const duration = (seconds) => (seconds < 1 ? `${Number((seconds * 1000).toPrecision(2))} ms` : `${Number(seconds.toPrecision(2))} s`);

const GOOD = new Set(["Running", "Completed", "Succeeded", "Ready", "Active", "Bound", "Available", "Complete", "True"]);
const MOVING =
  /^(Pending|ContainerCreating|PodInitializing|Terminating|Init:\d+\/\d+|SchedulingGated|NotReady|Released|Suspended|Unknown)?$/;

// How a state is shown: "good", "moving", "bad". Whoever sees no colours has the word beside it.
export function tone(status) {
  const word = String(status ?? "").split(",")[0];
  if (GOOD.has(word)) return status.startsWith("Ready,") ? "moving" : "good";
  return MOVING.test(word) && word !== "NotReady" ? "moving" : "bad";
}

// "ingresses" → "ingress", for texts; the API names kinds in the plural.
export const singular = (name) => name.replace(/ies$/, "y").replace(/(ss|x|ch)es$/, "$1").replace(/([^s])s$/, "$1");

// Without Intl, whose first use delays the first page.
export const digits = (n) => String(n).replace(/\B(?=(\d{3})+$)/g, ",");

export const plural = (n, one, many = `${one}s`) => `${digits(n)} ${n === 1 ? one : many}`;

// An object as YAML, for people: what kubectl prints with -o yaml.
export function yaml(value, indent = "") {
  if (Array.isArray(value)) {
    if (!value.length) return "[]";
    return value.map((item) => `\n${indent}- ${yaml(item, `${indent}  `).replace(/^\n\s*/, "")}`).join("");
  }
  if (value && typeof value === "object") {
    const fields = Object.entries(value);
    if (!fields.length) return "{}";
    return fields
      .map(([name, item]) => {
        const isList = Array.isArray(item) && item.length > 0;
        const text = yaml(item, isList ? indent : `${indent}  `);
        return `\n${indent}${scalar(name)}:${text.startsWith("\n") ? "" : " "}${text}`;
      })
      .join("");
  }
  if (typeof value === "string" && value.includes("\n") && !/^\s|\t|[^\S\n]\n|\r/.test(value)) {
    const end = value.endsWith("\n\n") ? "+" : value.endsWith("\n") ? "" : "-";
    const lines = value.replace(/\n$/, "").split("\n");
    return `|${end}\n${lines.map((line) => (line ? indent + line : "")).join("\n")}`;
  }
  return scalar(value);
}

function scalar(value) {
  if (typeof value !== "string") return String(value);
  const isPlain = /^[\w./][\w./ :@%+,=()-]*$/.test(value) && !/: |:$|\s$/.test(value);
  const isOther = /^(true|false|yes|no|on|off|null|~|y|n|\.inf|\.nan|[-+.]?[\d._]+([eE][-+]?\d+)?|0[xob][\da-f]+|\d{4}-\d\d.*)$/i;
  return isPlain && !isOther.test(value) ? value : JSON.stringify(value);
}

// Returns who can reach a port of a Service from outside. Only the ports of Compose files can be private.
export function portReach({ metadata, spec }, { port, protocol = "TCP" }) {
  const listed = metadata.annotations?.["compose.copepod.io/port-scopes"]?.match(/private:([^;]*)/)?.[1] ?? "";
  const ranges = [...listed.matchAll(/(\d+)(?:-(\d+))?\/(\w+)/g)];
  if (ranges.some(([, first, last = first, own]) => own === protocol && Number(first) <= port && port <= Number(last))) return "private";
  return spec.loadBalancerSourceRanges?.length ? "restricted" : "public";
}
