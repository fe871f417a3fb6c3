// The state of an edit, and the confirmation of destructive actions.

import { Problem, buildUrl, read, request } from "./agent.js";
import { Dialog, html } from "./page.js";

export const CHANGED_MESSAGE = "Not saved: the value has changed since you opened it.";

/** The writes whose outcome is unknown, by what the user asked for. Each has its idempotency key. */
const unconfirmed = new Map();

// `crypto.randomUUID` is not available over plain HTTP.
const randomKey = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

/** Sends the writes of one component, one at a time, and holds the state of the latest. */
export class Editor {
  state = "idle"; // Or "pending", "saved" or "failed".
  text = "";

  constructor(owner) {
    this.owner = owner;
  }

  show(state, text = "") {
    Object.assign(this, { state, text });
    if (!this.owner.isClosed) this.owner.forceUpdate();
    else if (state === "failed") this.owner.context.notify(`An edit in a pane that you have closed did not succeed. ${text}`);
  }

  /** Notes that the value `name` has changed up to `count` times. The first change may be a write
   * whose outcome is unknown. After a second, its repetition is a new edit, unless it adds. */
  noteChanges(name, count) {
    for (const [intent, sent] of unconfirmed) {
      if (sent.query?.name === name && !sent.isAdditive && (sent.changes += count) > 1) unconfirmed.delete(intent);
    }
  }

  /** Reports input that cannot be sent. */
  refuse(reason) {
    if (this.state !== "pending") this.show("failed", reason);
    return false;
  }

  /** Forgets a success, which must not stand beside newer input. */
  onInput = () => this.state === "saved" && this.show("idle");

  /** Sends `write`, which has a `method`, `path`, `query` and `body`, and returns whether it was saved.
   * `prepare` may return a changed write, or a false value to cancel. A retry repeats the first
   * request, whose idempotency key fits no other, and runs `prepare` only if that `asks` the user. */
  async send(write, prepare = (same) => same) {
    if (this.state === "pending") return false;
    this.show("pending", "Pending…");
    const intent = JSON.stringify(write);
    let sent;
    try {
      const first = unconfirmed.get(intent);
      const prepared = first && !prepare.asks ? first : await prepare(write);
      sent = prepared && (first ?? { ...prepared, changes: 0 });
      if (!sent) return this.show("idle"), false;
      sent.headers = { "Idempotency-Key": randomKey(), Prefer: "return=minimal", ...sent.headers };
      await request(sent.method, sent.path, sent);
    } catch (problem) {
      const isUnknown = sent && problem instanceof Problem && (problem.status === 0 || problem.status >= 500 && problem.status !== 507);
      if (isUnknown) unconfirmed.set(intent, sent);
      else if (problem.status !== 409) unconfirmed.delete(intent);
      const advice = isUnknown ? ". The change may still take effect. If you repeat it without a reload, it is applied only once." : "";
      this.show("failed", problem.status === 412 ? CHANGED_MESSAGE : `Failed: ${problem.message}${advice}`);
      return false;
    }
    // After another change of the same value, a repetition is a new edit.
    for (const [other, { query }] of unconfirmed) if (query?.name === write.query?.name) unconfirmed.delete(other);
    this.show("saved", `Done: ${write.method} /${decodeURIComponent(buildUrl(write.path, write.query)).slice(0, 300)}`);
    return true;
  }

  render() {
    return html`<p class="result ${this.state === "failed" ? "problem" : "soft"}" role="status" data-state=${this.state}>${this.text}</p>`;
  }
}

/** Returns the `prepare` function of a write that needs the confirmation `what`. */
export const confirming = (confirm, action, what, headers) =>
  Object.assign(async (write) => await confirm(action, what) && { ...write, headers }, { asks: true });

/** Like `confirming`, but `describe` builds the question from the current state of the value in `page`,
 * or returns nothing if there is nothing to ask. If the question is outdated by its answer, it is asked
 * again. That happens only once, or a value that keeps changing could never be deleted. */
export const confirmingCurrent = (confirm, action, page, describe) => Object.assign(async (write) => {
  let answered;
  for (let round = 0; round < 2; round++) {
    const what = describe(await read("v1/dashboard/data", { place: page.path.at(-1).place }));
    if (!what || what === answered) break;
    if (!await confirm(action, answered ? `The value has changed. ${what}` : what)) return null;
    answered = what;
  }
  return write;
}, { asks: true });

/** Asks whether to perform `action`, which destroys what `what` describes. */
export function Confirmation({ action, what, onAnswer }) {
  const close = (event) => event.target.closest("dialog").close(event.target.value);
  return html`<${Dialog} title="${action}?" onClose=${(event) => onAnswer(event.target.returnValue === "yes")}>
    <p class="question">${what}</p>
    <footer>
      <button autofocus onClick=${close}>Cancel</button>
      <button class="danger" value="yes" onClick=${close}>Yes, ${action.toLowerCase()}</button>
    </footer>
  <//>`;
}

const DOUBLE_CLICK_MS = 600;

/** Ignores the second half of a double-click or double tap if something else has moved under the pointer. */
export function guardDoubleClicks() {
  let first = null;
  window.addEventListener("click", (event) => {
    // A click from the keyboard has no `detail`.
    if (!event.detail) return;
    const { target, timeStamp, clientX: x, clientY: y } = event;
    const control = target.closest("button, dialog, [role=button]");
    const isNear = first && Math.hypot(x - first.x, y - first.y) < (event.pointerType === "touch" ? 40 : 10);
    const isSecond = isNear && (event.detail > 1 || timeStamp - first.timeStamp < DOUBLE_CLICK_MS);
    if (isSecond && control && (control !== first.control || control.textContent !== first.text)) {
      event.preventDefault();
      event.stopPropagation();
      // The press has already moved the focus.
      target.closest("dialog")?.querySelector("[autofocus]")?.focus();
    } else {
      first = { x, y, timeStamp, control, text: control?.textContent };
    }
  }, { capture: true });
}
