// Shared components, formatting functions and keyboard navigation.

import { Component, createRef, h, render } from "./vendor/preact.mjs";
import htm from "./vendor/htm.mjs";

export { Component, createRef, render };

/** The template tag for markup. Interpolated strings are never parsed as HTML. */
export const html = htm.bind(h);

const byName = new Intl.Collator("en", { numeric: true });

/** Compares names in natural order, so that web-2 sorts before web-10. */
export const compareNames = (a, b) => byName.compare(a, b) || (a < b ? -1 : 1);

/** Formats a count with its noun: "1 member", "2,000 members". */
export const pluralize = (n, singular, plural = `${singular}s`) => `${n.toLocaleString("en")} ${n === 1 ? singular : plural}`;

/** Formats the start of a sentence: "Both members", "All 3 members". */
export const allOf = (n, noun) => `${n === 2 ? "Both" : `All ${n.toLocaleString("en")}`} ${noun}s`;

/** Joins names for use in a sentence, and abbreviates a long list: "a, b, c and 5 others". */
export function formatList(names, limit = 3) {
  const shown = names.length > limit + 1 ? names.slice(0, limit) : names;
  const rest = names.length - shown.length;
  const last = rest ? `${rest.toLocaleString("en")} others` : shown.at(-1);
  const leading = rest ? shown : shown.slice(0, -1);
  return leading.length ? `${leading.join(", ")} and ${last}` : last;
}

/** Formats a round-trip time in milliseconds. */
export function formatRtt(seconds) {
  if (seconds === null) return "";
  const ms = seconds * 1000;
  return `${ms < 10 ? Number(ms.toPrecision(2)) : Math.round(ms).toLocaleString("en")} ms`;
}

export function formatDuration(seconds) {
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

export function formatBytes(bytes) {
  const units = ["B", "KiB", "MiB", "GiB"];
  let unit = 0;
  while (bytes >= 1024 && unit < 3) [bytes, unit] = [bytes / 1024, unit + 1];
  return `${bytes < 10 && unit ? bytes.toFixed(1) : Math.round(bytes)} ${units[unit]}`;
}

/** The icon for a member's state. States differ in shape, so they do not depend on color alone. */
export function StatusIcon({ state }) {
  return html`<svg class="status ${state}" viewBox="-8 -8 16 16" aria-hidden="true">
    <${Shape} state=${state} />
  </svg>`;
}

/** The placeholder for content that has been requested and has not arrived. */
export const Loading = () => html`<p class="soft loading" role="status">Loading…</p>`;

/** Shows the remaining time to live, if there is one. */
export const Ttl = ({ seconds }) => seconds > 0 && html`<time class="ttl">expires in ${formatDuration(seconds)}</time>`;

/** Whether the reader's shell is probably PowerShell. */
const isWindows = navigator.platform.startsWith("Win");

const escapedQuote = isWindows ? "''" : `'"'"'`;

/** Quotes a word for the reader's shell, if necessary. */
const shellQuote = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", escapedQuote)}'`);

/** Formats the shell line that sets an environment variable. */
export const formatVariable = (name, value) => (isWindows ? `$env:${name} = "${value}"\n` : `export ${name}=${value}\n`);

/** Formats a `coterie` command that addresses `application`, or the agent if `application` is null. */
export const formatCommand = (application, words) =>
  ["coterie", ...(application ? ["--application", application] : []), ...words].map(shellQuote).join(" ");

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
  document.addEventListener("pointerdown", ({ target }) => target !== document.activeElement && (nearest = []));
  document.addEventListener("focusin", ({ target }) => {
    const row = target.closest("li");
    nearest = [target, row, row?.nextElementSibling, row?.previousElementSibling, target.closest(".value-pane"), target.closest(".halves")];
  });
  new MutationObserver(() => {
    if (document.activeElement !== document.body || nearest[0]?.isConnected !== false) return;
    const area = nearest.find((element) => element?.isConnected);
    (area?.querySelector("textarea, input, [data-row]") ?? area)?.focus({ preventScroll: true });
  }).observe(document.body, { childList: true, subtree: true });
}

/** Clears a form that still contains the `submitted` fields. Returns whether it cleared the form. */
export function resetIfUnchanged(form, submitted) {
  const isUnchanged = [...new FormData(form)].every(([name, value]) => submitted[name] === value);
  if (isUnchanged) form.reset();
  return isUnchanged;
}

/** A modal dialog that is open for as long as it is mounted. */
export class Dialog extends Component {
  box = createRef();

  componentDidMount() {
    this.box.current.showModal();
  }

  render({ title, onClose, children }) {
    // Closing the element, instead of just unmounting it, restores the previous focus.
    const close = () => this.box.current.close();
    return html`<dialog ref=${this.box} aria-label=${title} onClose=${onClose}
      onClick=${(event) => event.target === this.box.current && close()}>
      <div class="dialog">
        <header><h2>${title}</h2><button class="quiet" aria-label="Close" onClick=${close}>×</button></header>
        ${children}
      </div>
    </dialog>`;
  }
}
