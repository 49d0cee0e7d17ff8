// Edits and creates objects as YAML. The server parses it, as for `copepod apply`, and the plan is shown before anything changes.

import { transact } from "./actions.js";
import { parsePath, postText } from "./api.js";
import { h } from "./dom.js";
import { yaml } from "./format.js";
import { discover } from "./kinds.js";
import { applyCompose, isCompose } from "./operations.js";
import { hrefOf } from "./place.js";

const EXAMPLE = "# A Compose file, or manifests separated by ---\napiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: settings\ndata:\n  greeting: hello";

// What was typed and not applied, by page, so that a look at another page loses nothing.
export const drafts = new Map();

addEventListener("beforeunload", (event) => drafts.size && event.preventDefault());

// A JSON Patch from one value to another. It fails if somebody else has changed one of the same fields meanwhile.
export function patchBetween(before, after, path = "") {
  const isMap = (value) => value !== null && typeof value === "object" && !Array.isArray(value);
  const isLikeList = Array.isArray(before) && Array.isArray(after) && before.length === after.length;
  if (isLikeList || (isMap(before) && isMap(after))) {
    const own = (value, name) => (Object.hasOwn(value, name) ? value[name] : undefined);
    const names = [...new Set([...Object.keys(before), ...Object.keys(after)])];
    const patch = names.flatMap((name) => patchBetween(own(before, name), own(after, name), `${path}/${name.replaceAll("~", "~0").replaceAll("/", "~1")}`));
    // An item of a list may have moved.
    return patch.length && /\/\d+$/.test(path) && before.name ? [{ op: "test", path: `${path}/name`, value: before.name }, ...patch] : patch;
  }
  if (JSON.stringify(before) === JSON.stringify(after)) return [];
  if (before === undefined) return [{ op: "add", path, value: after }];
  return [{ op: "test", path, value: before }, after === undefined ? { op: "remove", path } : { op: "replace", path, value: after }];
}

// An object without what the server sets.
function editable({ apiVersion, kind, metadata, status: _status, ...rest }) {
  const { resourceVersion: _version, uid: _uid, creationTimestamp: _created, generation: _generation, managedFields: _managers, ...own } = metadata ?? {};
  return { apiVersion, kind, metadata: own, ...rest };
}

async function parse(text) {
  const { documents } = await postText("/copepod/v1/manifests", text).catch((error) => {
    throw [403, 404].includes(error.code) ? new Error("this server cannot parse YAML for the console; use copepod apply or kubectl") : error;
  });
  const objects = documents.flatMap((document) => (document?.kind === "List" ? document.items : [document]));
  if (!objects.length) throw new Error("the text has no manifest");
  return objects;
}

// `review(text, done)` opens the plan. A draft keeps `base`, the object from which it began.
function editor(key, { text, base = null, review, close = null }) {
  const area = h("textarea.editor", { "aria-label": "YAML", spellcheck: "false", autocapitalize: "off", wrap: "off", placeholder: EXAMPLE, value: drafts.get(key)?.text ?? text });
  const position = h("span.dim");
  area.addEventListener("input", () => (area.value === text ? drafts.delete(key) : drafts.set(key, { text: area.value, base })));
  for (const event of ["keyup", "click"]) area.addEventListener(event, () => position.replaceChildren(`line ${area.value.slice(0, area.selectionStart).split("\n").length}`));
  const done = () => {
    drafts.delete(key);
    close?.();
  };
  return h("section", h("div.filter", h("button.primary", { onclick: () => review(area.value, done) }, "Review changes"), close && h("button", { onclick: done }, "Discard"), position), area);
}

export function edit(path, object, close) {
  const base = drafts.get(path)?.base ?? object;
  const before = editable(base);
  const prepare = async (text) => {
    const [after, ...others] = await parse(text);
    const identity = (own) => JSON.stringify([own?.apiVersion, own?.kind, own?.metadata?.namespace, own?.metadata?.name]);
    if (others.length || identity(after) !== identity(before)) throw new Error("apiVersion, kind, namespace and name cannot change, and there must be one manifest; use Create for other objects");
    const patch = patchBetween(before, editable(after));
    return { objects: patch.length ? [{ ...parsePath(path), jsonPatch: [{ op: "test", path: "/metadata/uid", value: base.metadata.uid }, ...patch] }] : [] };
  };
  const review = (text, then) => transact({ title: `Change ${base.metadata.name}`, verb: "Apply", prepare: () => prepare(text), then, isEdit: true });
  return editor(path, { text: `${yaml(before).trim()}\n`, base, review, close });
}

export function create({ namespace }) {
  const prepare = async (text) => {
    const [manifests, kinds] = await Promise.all([parse(text), discover()]);
    // The kinds that these manifests define are not served yet.
    const defined = manifests.filter((own) => own?.kind === "CustomResourceDefinition").map(({ spec }) => ({ name: spec?.names?.kind, group: spec?.group, plural: spec?.names?.plural, isNamespaced: spec?.scope === "Namespaced" }));
    const objects = manifests.map((manifest, i) => {
      if (!manifest?.apiVersion || !manifest.kind || !manifest.metadata?.name) throw new Error(`manifest ${i + 1} needs apiVersion, kind and metadata.name`);
      const [version, group = ""] = String(manifest.apiVersion).split("/").reverse();
      const kind = [...kinds, ...defined].find((own) => own.name === manifest.kind && own.group === group);
      if (!kind) throw new Error(`manifest ${i + 1}: this cluster has no kind ${manifest.kind} in ${manifest.apiVersion}`);
      const own = kind.isNamespaced ? manifest.metadata.namespace || namespace || "default" : "";
      return { group, version, plural: kind.plural, namespace: String(own), name: String(manifest.metadata.name), object: editable(manifest) };
    });
    const rank = ({ plural }) => Number(!["namespaces", "customresourcedefinitions"].includes(plural));
    return { objects: objects.sort((a, b) => rank(a) - rank(b)) };
  };
  const review = (text, done) => {
    if (isCompose(text)) return applyCompose(namespace || "default", text, done);
    const then = ({ objects }) => {
      done();
      const shown = objects.find(({ object }) => object.spec?.template) ?? objects.at(-1);
      location.hash = hrefOf(shown, shown);
    };
    transact({ title: "Apply manifests", verb: "Apply", prepare: () => prepare(text), then });
  };
  const note = h("p.dim", `Paste a Compose file or manifests. They are applied as one transaction, which History can undo. Objects without a namespace go to ${namespace || "default"}.`);
  return { title: "Create", element: h("div", h("h1", "Create"), note, editor("create", { text: "", review })) };
}
