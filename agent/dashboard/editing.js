// The state of an edit, and the confirmation of destructive actions.

import { Problem, buildUrl, request } from "./agent.js";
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
    this.owner.forceUpdate();
  }

  /** Reports input that cannot be sent. */
  refuse(reason) {
    if (this.state !== "pending") this.show("failed", reason);
    return false;
  }

  /** Forgets a success, which must not stand beside newer input. */
  onInput = () => this.state === "saved" && this.show("idle");

  /** Sends `write`, which has a `method`, `path`, `query` and `body`, and returns whether it was saved.
   * `prepare` may return a changed write, or a false value to cancel. A retry skips it, because the
   * agent recognizes only an identical request, and the first attempt may have changed the value. */
  async send(write, prepare = (same) => same) {
    if (this.state === "pending") return false;
    this.show("pending", "Pending…");
    const intent = JSON.stringify(write);
    let sent;
    try {
      sent = unconfirmed.get(intent) ?? await prepare(write);
      if (!sent) return this.show("idle"), false;
      sent.headers = { "Idempotency-Key": randomKey(), Prefer: "return=minimal", ...sent.headers };
      await request(sent.method, sent.path, sent);
    } catch (problem) {
      const isUnknown = sent && problem instanceof Problem && (problem.status === 0 || problem.status >= 500 && problem.status !== 507);
      if (isUnknown) unconfirmed.set(intent, sent);
      else if (problem.status !== 409) unconfirmed.delete(intent);
      const advice = isUnknown ? ". The change may still take effect. If you repeat it, it is applied only once." : "";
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
