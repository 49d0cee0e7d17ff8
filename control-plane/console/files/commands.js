// Formats the messages of servers, in which commands and settings are in backticks.

import { h } from "./dom.js";
import { shortDigests } from "./format.js";

const COMMAND = /^(sudo|copepod|kubectl|helm|docker|systemctl|journalctl) /;
const FEEDBACK_MS = 2000;

// Returns the texts and elements of a message. Code is never shortened, so that it still works when it is copied.
export function withCode(message) {
  return String(message ?? "").split(/`([^`\n]+)`/).map((part, index) => {
    if (index % 2 === 0) return shortDigests(part);
    return COMMAND.test(part) ? command(part) : h("code.inline", part);
  });
}

function command(text) {
  const code = h("code.inline", text);
  const button = h("button.copy", { type: "button", "aria-label": `Copy ${text}` }, "Copy");

  button.addEventListener("click", async () => {
    try {
      await navigator.clipboard.writeText(text);
      button.textContent = "Copied";
    } catch {
      // The browser may deny access to the clipboard.
      getSelection().selectAllChildren(code);
      button.textContent = "Selected";
    }
    setTimeout(() => button.replaceChildren("Copy"), FEEDBACK_MS);
  });
  return h("span.command", code, button);
}
