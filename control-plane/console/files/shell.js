// A shell in a container: a terminal in the page, and Kubernetes' protocol for remote commands over a WebSocket.

import { pathOf, websocket } from "./api.js";
import { eachFrame, h, setText } from "./dom.js";
import { keyCode, Terminal } from "./terminal.js";

const PROTOCOL = "v5.channel.k8s.io";
const [STDIN, STDOUT, STDERR, ERROR, RESIZE] = [0, 1, 2, 3, 4];

// Lines above the screen that are in the page.
const HISTORY_LINES = 1000;

// The best shell that the image has.
const SHELL = ["sh", "-c", "export TERM=xterm-256color; command -v bash >/dev/null 2>&1 && exec bash; exec sh"];

const TOUCH_KEYS = [["Esc", "Escape"], ["Tab", "Tab"], ["Ctrl", null], ["↑", "ArrowUp"], ["↓", "ArrowDown"], ["←", "ArrowLeft"], ["→", "ArrowRight"]];

export function shell(pod, onEnd) {
  const { namespace, name } = pod.metadata;
  const container = h("select", { "aria-label": "Container" }, ...pod.spec.containers.map((own) => h("option", own.name)));
  const again = h("button", { onclick: () => connect(), hidden: true }, "Reconnect");
  const state = h("span.dim", { role: "status" });
  const history = h("div");
  const screen = h("div");
  const input = h("textarea.keys", { "aria-label": "Terminal input", autocapitalize: "off", autocomplete: "off", autocorrect: "off", spellcheck: "false" });
  const frame = h("div.terminal", { onclick: () => String(getSelection()) || input.focus({ preventScroll: true }) }, history, screen, input);
  const probe = h("span.probe", "0".repeat(100));
  frame.append(probe);
  let socket;
  let terminal;
  let isCtrl = false;

  const send = (channel, bytes) => {
    if (socket?.readyState !== WebSocket.OPEN) return;
    const message = new Uint8Array(bytes.length + 1);
    message[0] = channel;
    message.set(bytes, 1);
    socket.send(message);
  };
  const encoder = new TextEncoder();
  const type = (text) => {
    frame.scrollTop = frame.scrollHeight;
    send(STDIN, encoder.encode(text));
  };

  const size = () => {
    const { width, height } = probe.getBoundingClientRect();
    const columns = Math.max(20, Math.floor((frame.clientWidth - 16) / (width / 100 || 8)));
    return [columns, Math.max(5, Math.floor((frame.clientHeight - 12) / (height || 17)))];
  };

  let nShown = 0;
  const draw = eachFrame(() => {
    if (!terminal) return;
    const isAtEnd = frame.scrollTop + frame.clientHeight > frame.scrollHeight - 40;
    const nNew = Math.min(terminal.nScrolled - nShown, HISTORY_LINES, terminal.scrollback.length);
    if (nNew > 0) history.append(...terminal.scrollback.slice(-nNew).map((row) => drawRow(h("div"), row, -1)));
    nShown = terminal.nScrolled;
    while (history.childElementCount > HISTORY_LINES || (history.firstChild && !terminal.scrollback.length)) history.firstChild.remove();
    while (screen.childElementCount > terminal.rows) screen.lastChild.remove();
    while (screen.childElementCount < terminal.rows) screen.append(h("div"));
    terminal.screen.forEach((row, y) => {
      const cursor = terminal.modes.cursor && y === terminal.cursor.y ? terminal.cursor.x : -1;
      const line = screen.children[y];
      if (line.row === row && line.version === row.version && line.cursor === cursor) return;
      Object.assign(line, { row, version: row.version, cursor });
      drawRow(line, row, cursor);
    });
    if (isAtEnd) frame.scrollTop = frame.scrollHeight;
  });

  const connect = () => {
    socket?.close();
    const [columns, rows] = size();
    terminal = new Terminal(columns, rows, type);
    history.replaceChildren();
    nShown = 0;
    again.hidden = true;
    setText(state, "connecting…");
    const query = new URLSearchParams({ container: container.value, stdin: true, stdout: true, tty: true });
    SHELL.forEach((word) => query.append("command", word));
    const decoder = new TextDecoder();
    const own = (socket = websocket(`${pathOf({ plural: "pods", namespace, name })}/exec?${query}`, [PROTOCOL]));
    let outcome = "";
    own.onopen = () => {
      setText(state, "connected");
      resize();
    };
    own.onmessage = ({ data }) => {
      const bytes = new Uint8Array(data);
      const text = () => decoder.decode(bytes.subarray(1), { stream: true });
      if (bytes[0] === STDOUT || bytes[0] === STDERR) {
        terminal.write(text());
        draw();
      } else if (bytes[0] === ERROR && bytes.length > 1) outcome = ending(JSON.parse(new TextDecoder().decode(bytes.subarray(1))));
    };
    own.onclose = () => {
      if (own !== socket) return;
      setText(state, outcome || "failed to connect; check that the container is running and that you have permission for pods/exec");
      again.hidden = false;
    };
    draw();
    input.focus({ preventScroll: true });
  };

  const resize = () => {
    if (!terminal) return;
    const [columns, rows] = size();
    if (columns !== terminal.columns || rows !== terminal.rows) terminal.resize(columns, rows);
    send(RESIZE, encoder.encode(JSON.stringify({ Width: columns, Height: rows })));
    draw();
  };

  input.addEventListener("keydown", (event) => {
    const isShortcut = event.ctrlKey && event.shiftKey && ["C", "V"].includes(event.key);
    const copies = event.ctrlKey && event.key === "c" && String(getSelection());
    if (event.isComposing || event.metaKey || isShortcut || copies) return;
    // The only way out for those who have no pointer.
    if (event.key === "Escape" && event.shiftKey) return container.focus();
    const code = keyCode(isCtrl ? { key: event.key, ctrlKey: true } : event, terminal.modes);
    event.stopPropagation();
    if (code === undefined) return;
    event.preventDefault();
    setCtrl(false);
    type(code);
  });
  input.addEventListener("input", (event) => {
    if (event.isComposing) return;
    const text = input.value;
    input.value = "";
    type((isCtrl && text.length === 1 && keyCode({ key: text, ctrlKey: true }, terminal.modes)) || text);
    setCtrl(false);
  });
  input.addEventListener("compositionend", () => {
    type(input.value);
    input.value = "";
  });
  input.addEventListener("paste", (event) => {
    event.preventDefault();
    const text = event.clipboardData.getData("text").replace(/\r?\n/g, "\r").replaceAll("\x1b", "");
    type(terminal.modes.paste ? `\x1b[200~${text}\x1b[201~` : text);
  });

  // Keys that telephones do not have.
  const touch = TOUCH_KEYS.map(([label, key]) =>
    h("button", { onclick: () => (key ? type(keyCode({ key }, terminal.modes)) : setCtrl(!isCtrl), input.focus()) }, label),
  );
  const setCtrl = (isOn) => {
    isCtrl = isOn;
    touch[2].setAttribute("aria-pressed", isOn);
  };

  const observer = new ResizeObserver(() => (terminal ? resize() : connect()));
  observer.observe(frame);
  container.addEventListener("change", connect);
  onEnd(() => {
    observer.disconnect();
    const own = socket;
    socket = null;
    own?.close();
  });
  const choice = pod.spec.containers.length > 1 ? container : "";
  return h("section", h("div.filter", choice, state, again, h("span.dim.wide", "Shift Esc leaves the terminal")), frame, h("div.touch", ...touch));
}

// How a command has ended, from a `Status`.
function ending({ status, message = "", details }) {
  if (status === "Success") return "the shell exited";
  const code = details?.causes?.find((cause) => cause.reason === "ExitCode")?.message;
  if (/no such file|not found/i.test(message)) return "this image has no shell; `kubectl debug` adds a container that has one";
  return code ? `the shell exited with code ${code}` : message;
}

// Writes a row as pieces of one style each.
function drawRow(line, row, cursor) {
  const pieces = [];
  let from = 0;
  const width = row.text.length;
  for (let x = 1; x <= width; x++) {
    if (x < width && row.style[x] === row.style[from] && x !== cursor && from !== cursor) continue;
    const style = row.style[from];
    const isPlain = !style && from !== cursor;
    const all = row.text.slice(from, x).join("");
    // Nobody wants to copy the blanks behind a line.
    const text = x === width && isPlain ? all.trimEnd() : all;
    if (text) pieces.push(isPlain ? text : styled(text, style, from === cursor));
    from = x;
  }
  line.replaceChildren(...pieces);
  return line;
}

function styled(text, style, isCursor) {
  const names = style.split(" ").filter(Boolean);
  const piece = h("span", { class: names.filter((name) => !name.includes("#")).join(" ") }, text);
  for (const name of names) {
    if (name.startsWith("fg#")) piece.style.color = name.slice(2);
    if (name.startsWith("bg#")) piece.style.backgroundColor = name.slice(2);
  }
  if (isCursor) piece.classList.add("cursor");
  return piece;
}
