// Keyboard shortcuts.

import { Dialog, html } from "./page.js";

const SHORTCUTS = [
  ["/", "find a name in the data"],
  ["m", "go to the members"],
  ["d", "go to the data"],
  ["e", "go to the events"],
  ["p", "pause or resume the event feed"],
  ["c", "run diagnostics"],
  ["↑ ↓", "move within a list, or from its filter into the list"],
  ["Enter", "submit a value of one line"],
  ["Shift+Enter", "add a line to a value"],
  ["Ctrl+Enter", "submit a value of several lines"],
  ["Esc", "close a dialog, or clear a filter and leave it"],
];

export const Help = ({ onClose }) => html`<${Dialog} title="Keyboard shortcuts" onClose=${onClose}>
  <dl class="keys">${SHORTCUTS.map(([key, action]) => html`<dt><kbd>${key}</kbd></dt><dd>${action}</dd>`)}</dl>
<//>`;

/** The selector of the field that each shortcut focuses. */
const FOCUS_TARGETS = { "/": "#data .names input", m: "#members input", d: "#data .names input", e: "#events input" };

/** Runs the shortcut for `key`, and returns whether there is one. `onDialog` opens a named dialog. */
export function handleShortcut(key, onDialog) {
  const dialog = { "?": "help", c: "diagnostics" }[key];
  if (dialog) onDialog(dialog);
  else if (key === "p") document.querySelector("#pause")?.click();
  else if (FOCUS_TARGETS[key]) document.querySelector(FOCUS_TARGETS[key])?.focus();
  else return false;
  return true;
}
