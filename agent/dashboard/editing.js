// Sends edits, repeats those whose outcome is unknown, and confirms destructive actions.
//
// Each press is one edit, with its own idempotency key. Only Retry sends a key again, so the page
// never has to guess whether the user means the same edit or another one.

import { request } from "./agent.js";
import { Dialog, html } from "./page.js";

// `crypto.randomUUID` is not available over plain HTTP.
const randomKey = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

const isUnanswered = ({ status }) => status === 0 || status >= 500 && status !== 507;

/** The edits that are on their way to the agent. */
export const unanswered = new Set();

/** Sends the edits of one component, one at a time, and holds the state of the latest. */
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

  /** Forgets a success, which must not stand beside newer input. */
  onInput = () => this.state === "saved" && this.show("idle");

  /** Runs `steps`, which may ask questions and call `send`, unless an edit is pending. Shows any error. */
  async run(steps) {
    if (this.state === "pending") return;
    this.latest = null;
    this.show("pending", "Pending…");
    try {
      await steps();
      if (this.state === "pending") this.show("idle");
    } catch (problem) {
      this.show("failed", `Failed: ${problem.message}`);
    }
  }

  /** Sends `edit`, which has a `method`, `path`, `query` and `body`, and says `what` it does. Only the
   * `version` may be replaced, if there is one. `onSaved` is called at its success, even that of a retry.
   * `onUnknown` is called if there is no answer, and `onConflict` if a retry finds another version. */
  async send({ version, ...edit }) {
    const headers = { "Idempotency-Key": randomKey(), Prefer: "return=minimal", ...version && { "Coterie-Version": version } };
    const sent = { ...edit, headers, onRetried: (state, text) => this.latest === sent && this.state === "failed" && this.show(state, text) };
    this.latest = sent;
    unanswered.add(sent);
    try {
      await request(sent.method, sent.path, sent).finally(() => unanswered.delete(sent));
    } catch (problem) {
      if (!isUnanswered(problem)) throw problem;
      this.owner.context.onUnknown(sent);
      edit.onUnknown?.();
      throw new Error(`${problem.message}. The change may still take effect. Retry applies it only once.`);
    }
    this.show("saved", `Done: ${edit.what}`);
    edit.onSaved?.();
  }

  render() {
    const { session, retry } = this.owner.context;
    const canRetry = this.state === "failed" && session.unknown.includes(this.latest);
    return html`<p class="result ${this.state === "failed" ? "problem" : "soft"}" role="status" data-state=${this.state}>${this.text}${canRetry
      && html`${" "}<button onClick=${() => retry(this.latest)}>Retry</button>`}</p>`;
  }
}

/** Repeats the request `sent`, and returns the outcome as text, or null if it is still unknown. */
export async function retry(sent) {
  const problem = await request(sent.method, sent.path, sent).then(() => null, (problem) => problem);
  // A force leave keeps no record of its key, and refuses a member that has left.
  if (!problem || problem.fields.has_left) {
    sent.onRetried("saved", `Done: ${sent.what}`);
    sent.onSaved?.();
    return `Done: ${sent.what}`;
  }
  // These responses say nothing about the first request.
  if (problem.status === 401 || problem.status === 403 || problem.fields.in_progress || isUnanswered(problem)) return null;
  const failure = `Failed: ${sent.what}: ${problem.message}`;
  sent.onRetried("failed", failure);
  if (problem.status === 412) await sent.onConflict?.().catch(() => {});
  return failure;
}

/** Asks whether to perform `action`, which destroys what `what` describes. The answer is "yes", the
 * label of the `alternative` if there is one, or "" to cancel. */
export function Confirmation({ action, what, alternative, onAnswer }) {
  const close = (event) => event.target.closest("dialog").close(event.target.value);
  return html`<${Dialog} title="${action}?" onClose=${(event) => onAnswer(event.target.returnValue)}>
    <p class="question">${what}</p>
    <footer>
      <button autofocus onClick=${close}>Cancel</button>
      <button class="danger" value="yes" onClick=${close}>Yes, ${action.toLowerCase()}</button>
      ${alternative && html`<button class="danger" value=${alternative} onClick=${close}>${alternative}</button>`}
    </footer>
  <//>`;
}

const DOUBLE_CLICK_MS = 600;

/** Ignores the repetitions of a held Enter, and the second half of a double-click or double tap if
 * it would submit a form again, or if something else has moved under the pointer. */
export function guardRepeatedPresses() {
  window.addEventListener("keydown", (event) => {
    if (!event.repeat || event.key !== "Enter" && (event.key !== " " || event.target.matches("input, textarea"))) return;
    event.preventDefault();
    event.stopPropagation();
  }, { capture: true });
  let first = null;
  window.addEventListener("click", (event) => {
    // A click from the keyboard has no `detail`.
    if (!event.detail) return;
    const { target, timeStamp, clientX: x, clientY: y } = event;
    const control = target.closest("button, dialog, [role=button]");
    const isNear = first && Math.hypot(x - first.x, y - first.y) < (event.pointerType === "touch" ? 40 : 10);
    const isSecond = isNear && (event.detail > 1 || timeStamp - first.timeStamp < DOUBLE_CLICK_MS);
    if (isSecond && control && (control.form || control !== first.control || control.textContent !== first.text)) {
      event.preventDefault();
      event.stopPropagation();
      // The press has already moved the focus.
      target.closest("dialog")?.querySelector("[autofocus]")?.focus();
    } else {
      first = { x, y, timeStamp, control, text: control?.textContent };
    }
  }, { capture: true });
}
