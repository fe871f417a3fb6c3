// Text that the user has typed. It is kept outside the components, so it outlasts a failure, an
// expiry, a change of the selection and a new login.

import { Component, html } from "./page.js";

/** The drafts by the ID of their field. Each has a `text`, and the `version` that was shown when it was begun. */
export const drafts = new Map();

/** Forgets the drafts with the given texts by ID, unless the user has typed since. Returns whether it did. */
export function discardIfUnchanged(texts) {
  const isUnchanged = Object.entries(texts).every(([id, text]) => (drafts.get(id)?.text ?? text) === text);
  if (isUnchanged) for (const id of Object.keys(texts)) drafts.delete(id);
  return isUnchanged;
}

/** Submits a value of one line at Enter. Shift+Enter adds a line, and Ctrl+Enter submits several lines. */
function submitAtEnter(event) {
  const { key, shiftKey, ctrlKey, metaKey, isComposing, target } = event;
  if (key !== "Enter" || shiftKey || isComposing || target.value.includes("\n") && !ctrlKey && !metaKey) return;
  event.preventDefault();
  if (!target.readOnly) target.form.requestSubmit();
}

/** An input, or with `rows` a text area, that shows the draft `draft`, or else `text`. */
export class Field extends Component {
  render({ draft: id, text = "", version, ...attributes }) {
    const onInput = ({ target }) => {
      if (target.value || text) drafts.set(id, { version, ...drafts.get(id), text: target.value });
      else drafts.delete(id);
      this.forceUpdate();
    };
    const props = { ...attributes, value: drafts.get(id)?.text ?? text, onInput };
    return attributes.rows ? html`<textarea spellcheck=${false} onKeyDown=${submitAtEnter} ...${props} />` : html`<input ...${props} />`;
  }
}
