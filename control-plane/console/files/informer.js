// Keeps collections as the server has them: a list as a table, and a watch from there on.
//
// Tables have what people look at, computed by the server as for kubectl, and are half as large as the objects. Where a
// view needs whole objects, they come with the rows.

import { ApiError, getTable, lines, pathOf, pause, TABLE } from "./api.js";
import { eachFrame } from "./dom.js";

// The first page is shown while the others are on their way.
const PAGE = 100;
const NEXT_PAGES = 5000;

// A collection that nobody looks at is kept for a while, as people go back and forth.
const KEPT_MS = 60_000;

const RETRY_MS = [500, 1000, 2000, 5000, 10_000];

// Without a quorum, a server tells only what it knew last, and only if it is asked for that.
let isStale = false;

// A watch may have died silently meanwhile, so all begin again afterwards.
export function setStale(value) {
  isStale = value;
  for (const informer of shared.values()) if (informer.stop && !(isStale && informer.isComplete)) informer.restart();
}

export class Informer {
  constructor(path, { whole = false, selector = "" } = {}) {
    this.path = path;
    this.query = `includeObject=${whole ? "Object" : "Metadata"}${selector && `&${selector}`}`;
    this.rows = new Map();
    this.columns = [];
    this.listeners = new Set();
    this.isComplete = false;
    this.error = null;
    this.changed = eachFrame(() => this.listeners.forEach((listener) => listener(this)));
  }

  // Calls `listener` soon, and at each change. Returns how to stop that.
  subscribe(listener) {
    this.listeners.add(listener);
    clearTimeout(this.ending);
    if (!this.stop) this.#run();
    else if (this.isComplete || this.rows.size || this.error) queueMicrotask(() => this.listeners.has(listener) && listener(this));
    return () => {
      this.listeners.delete(listener);
      if (this.listeners.size) return;
      clearTimeout(this.ending);
      this.ending = setTimeout(() => {
        this.stop?.abort();
        this.stop = null;
      }, KEPT_MS);
    };
  }

  restart() {
    this.stop.abort();
    this.#run();
  }

  async #run() {
    const stop = (this.stop = new AbortController());
    for (let failures = 0; !stop.signal.aborted; ) {
      try {
        const revision = await this.#list(stop.signal);
        failures = 0;
        this.error = null;
        this.changed();
        await this.#watch(revision, stop.signal);
      } catch (error) {
        if (stop.signal.aborted) return;
        // Too old a revision is no error: the list is read again.
        const isGone = error instanceof ApiError && error.code === 410;
        if (!isGone) {
          this.error = error;
          this.changed();
        }
        if ([401, 403, 404].includes(error.code)) failures = RETRY_MS.length;
        await pause(isGone ? 0 : RETRY_MS[Math.min(failures++, RETRY_MS.length - 1)]);
      }
    }
  }

  async #list(signal) {
    const rows = new Map();
    let next = "";
    let limit = PAGE;
    for (;;) {
      const page = await getTable(`${this.path}?${this.query}&limit=${limit}${next ? `&continue=${next}` : isStale ? "&resourceVersion=0" : ""}`, { signal });
      this.#columns(page);
      for (const row of page.rows ?? []) this.#put(rows, row);
      next = encodeURIComponent(page.metadata.continue ?? "");
      if (!this.isComplete) {
        this.rows = rows;
        this.isComplete = !next;
        this.error = null;
        this.changed();
      }
      if (!next) {
        this.rows = rows;
        this.isComplete = true;
        return page.metadata.resourceVersion;
      }
      limit = NEXT_PAGES;
    }
  }

  async #watch(revision, signal) {
    for (;;) {
      const query = `${this.query}&watch=true&allowWatchBookmarks=true&resourceVersion=${revision}`;
      for await (const part of lines(`${this.path}?${query}`, TABLE, signal)) {
        for (const line of part) {
          if (!line) continue;
          const { type, object } = JSON.parse(line);
          if (type === "ERROR") throw new ApiError(object.code, object);
          this.#columns(object);
          for (const row of object.rows ?? []) {
            revision = row.object?.metadata.resourceVersion ?? revision;
            if (type === "DELETED") this.rows.delete(row.object.metadata.uid);
            else if (type !== "BOOKMARK") this.#put(this.rows, row);
          }
          if (type === "BOOKMARK") revision = object.metadata?.resourceVersion || revision;
          else this.changed();
        }
      }
      // The server ends a watch after half an hour; one that ends at once should not be asked without pause.
      await pause(RETRY_MS[0]);
      if (signal.aborted) return;
    }
  }

  #columns(table) {
    if (!table.columnDefinitions?.length) return;
    this.columns = table.columnDefinitions;
    this.places = new Map(this.columns.map((column, place) => [column.name, place]));
  }

  #put(rows, { cells, object }) {
    const meta = object.metadata;
    // Half of all metadata, and of interest to the server only.
    delete meta.managedFields;
    rows.set(meta.uid, { informer: this, cells, object, meta, name: meta.name, namespace: meta.namespace ?? "" });
  }
}

// A cell by the name of its column.
export const cell = (row, name) => row.cells[row.informer.places.get(name)];

const shared = new Map();

// The informer of a collection, which all views share.
export function collection(resource, options = {}) {
  const path = pathOf(resource);
  const key = JSON.stringify([path, options]);
  if (!shared.has(key)) shared.set(key, new Informer(path, options));
  return shared.get(key);
}

export const owner = (meta) => meta.ownerReferences?.find((reference) => reference.controller);
