// Reads an endpoint that cannot be watched, for as long as a view is open.

import { get, pause } from "./api.js";

const TIMEOUT_MS = 30_000;

// A slow answer is followed by a longer pause, so that open pages do not keep a server busy.
const PAUSE_PER_BUSY_MS = 10;
const EXTRA_PAUSE_MAX_MS = 20_000;

// Calls `show(answer, error)` with the first result and each one that differs. After an error, `answer` is null.
export async function poll(path, intervalMs, onEnd, show) {
  let isOpen = true;
  let previous = "";
  onEnd(() => {
    isOpen = false;
  });

  while (isOpen) {
    const began = performance.now();
    const { answer, error } = await read(path);
    const current = JSON.stringify([answer, error?.message]);
    if (isOpen && current !== previous) show(answer, error);
    previous = current;

    await pause(intervalMs + (error ? 0 : Math.min(EXTRA_PAUSE_MAX_MS, PAUSE_PER_BUSY_MS * (performance.now() - began))));
    if (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

// Returns whether the server does not know the endpoint. A missing permission, unlike an unknown path, has a resource in its details.
export const isUnsupported = (error) => [403, 404].includes(error?.code) && !error.status?.details?.kind;

async function read(path) {
  try {
    return { answer: await get(path, { signal: AbortSignal.timeout(TIMEOUT_MS) }), error: null };
  } catch (error) {
    return { answer: null, error };
  }
}
