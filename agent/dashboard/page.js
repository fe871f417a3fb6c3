// Shared components and keyboard navigation.

import { formatDuration } from "./formats.js";
import { Component, createRef, h, render } from "./vendor/preact.mjs";
import htm from "./vendor/htm.mjs";

export { Component, createRef, render };

/** The template tag for markup. Interpolated strings are never parsed as HTML. */
export const html = htm.bind(h);

/** The icon for a member's state. States differ in shape, so they do not depend on color alone. */
export function StatusIcon({ state }) {
  return html`<svg class="status ${state}" viewBox="-8 -8 16 16" aria-hidden="true">
    <${Shape} state=${state} />
  </svg>`;
}

/** The placeholder for content that has been requested and has not arrived. */
export const Loading = () => html`<p class="soft loading" role="status">Loading…</p>`;

/** Says why the content of a pane is missing or out of date, if it is. `data` is null until it has loaded. */
export function Status({ data, problem }) {
  if (!problem) return data === null && html`<${Loading} />`;
  return html`<p class="problem" role="alert">${data === null ? "Cannot load" : "Out of date"}: ${problem}</p>`;
}

/** Shows the remaining time to live, if there is one. */
export const Ttl = ({ seconds }) => seconds > 0 && html`<time class="ttl">expires in ${formatDuration(seconds)}</time>`;

/** The shape of a status icon, centered on the origin, for use inside another SVG. */
export function Shape({ state }) {
  if (state === "suspect") return html`<path d="M0-7 7 6H-7z" />`;
  if (state === "failed") return html`<path d="M-5.5-5.5 5.5 5.5M5.5-5.5-5.5 5.5" />`;
  return html`<circle r=${state === "left" ? 5 : 6} />`;
}

const INVISIBLE = /([\p{Cc}\p{Zl}\p{Zp}\u00a0\u00ad\u061c\u200b\u200e\u200f\u202a-\u202e\u2060-\u206f\ufeff]|^ +| +$| {2,})/u;

/** Returns a visible symbol for invisible characters. */
function symbolFor(invisible) {
  if (invisible[0] === " ") return "␣".repeat(invisible.length);
  return { "\n": "↵", "\t": "⇥" }[invisible] ?? `U+${invisible.charCodeAt(0).toString(16).toUpperCase().padStart(4, "0")}`;
}

/** Renders a name, key or element with its invisible characters marked, so look-alikes differ. */
export const Label = ({ text }) =>
  text === ""
    ? html`<span class="invisible" data-symbol="empty" />`
    : text.split(INVISIBLE).map((part, index) =>
        index % 2 ? html`<bdi class="invisible" data-symbol=${symbolFor(part)}>${part}</bdi>` : part);

/** Returns a row's `tabindex`. Tab stops only at the first row, and the arrow keys reach the rest. */
export const tabStop = (index) => (index ? -1 : 0);

/** Moves the focus from a filter field to the first row of its list. Returns whether there is one. */
export function focusFirstRow(field) {
  const row = field.closest(".names, .value-pane, .panel")?.querySelector("[data-row]");
  row?.focus();
  return Boolean(row);
}

/** Moves the focus between the rows of a list when an arrow key is pressed. */
export function moveFocus(event) {
  const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (!step || event.target.matches("input, textarea, select")) return;
  const rows = [...event.currentTarget.querySelectorAll("[data-row]")];
  const current = event.target.closest("[data-row]") ?? event.target.closest("li")?.querySelector("[data-row]");
  const next = rows[rows.indexOf(current) + step];
  if (next) {
    event.preventDefault();
    next.focus();
  }
}

/** Moves the focus to the nearest control whenever the focused element is removed. Otherwise the
 * next keys would run shortcuts. */
export function keepFocus() {
  let nearest = [];
  // A dialog returns the focus to its opener, which may be gone by then. Both listeners therefore
  // keep the opener's surroundings while the dialog is in use.
  document.addEventListener("pointerdown", ({ target }) => {
    if (target !== document.activeElement && !target.closest("dialog")) nearest = [];
  });
  document.addEventListener("focusin", ({ target }) => {
    if (target.closest("dialog")) return;
    const row = target.closest("li");
    nearest = [target, row, row?.nextElementSibling, row?.previousElementSibling, target.closest(".value-pane"), target.closest(".halves"), target.closest(".panel, .banners")];
  });
  new MutationObserver(() => {
    if (document.activeElement !== document.body || nearest[0]?.isConnected !== false) return;
    const area = nearest.find((element) => element?.isConnected);
    (area?.querySelector("textarea, input, [data-row]") ?? area)?.focus({ preventScroll: true });
  }).observe(document.body, { childList: true, subtree: true });
}

/** A modal dialog that is open for as long as it is mounted. */
export class Dialog extends Component {
  box = this.props.ref ?? createRef();

  componentDidMount() {
    this.box.current.showModal();
  }

  /** Closes the element, which restores the previous focus. Unmounting it would not. */
  close = () => this.box.current.close();

  render({ title, onClose, children }) {
    return html`<dialog ref=${this.box} aria-label=${title} onClose=${onClose}
      onClick=${(event) => event.target === this.box.current && this.close()}>
      <div class="dialog">
        <header><h2>${title}</h2><button class="quiet" aria-label="Close" onClick=${this.close}>×</button></header>
        ${children}
      </div>
    </dialog>`;
  }
}
