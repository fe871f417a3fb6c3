// The form that replaces a register or an entry of a map.
//
// A draft remembers the version that was shown when it was begun, and every attempt sends that
// version. Only the Replace of a conflict, which shows the newer value, sends another.

import { read } from "./agent.js";
import { Field, discardIfUnchanged, drafts } from "./drafts.js";
import { formatTime, formatValue, parseExactly } from "./formats.js";
import { Component, Ttl, createRef, html } from "./page.js";

/** Converts user input to JSON. A string needs no quotes unless it starts like JSON. */
function asJson(text) {
  try {
    JSON.parse(text, (_, value) => {
      if (value === Infinity || value === -Infinity) throw new RangeError("a number is too large");
    });
    // Return the original text, because parsing would round large integers.
    return text;
  } catch (error) {
    if (!(error instanceof RangeError) && !/^\s*["[{]/.test(text)) return JSON.stringify(text);
    throw new Error(`invalid JSON: ${error.message}. To store it as text, put it in double quotes.`);
  }
}

/** Reads what is now at `place`, or at its entry or element `key`. */
export const readCurrent = (place, key) => read("v1/dashboard/data", key === undefined ? { place } : { place, key });

/** Returns `edit` with the remaining TTL of the value `current`. */
export function keepingTtl(edit, { ttl }) {
  if (ttl && edit.path === "v1/ormaps") throw new Error("the dashboard cannot edit a nested value that has a TTL");
  return ttl ? { ...edit, query: { ...edit.query, ttl: `${Math.max(0.1, ttl).toFixed(3)}s` } } : edit;
}

/** Returns the ID of the draft for the value at `place`, or for its entry `key`. */
export const draftId = (place, key) => (key === undefined ? `${place} value` : `${place}/${key}`);

/** Returns the keys of the map at `place` whose entries have a draft. */
export const draftedKeys = (place) => [...drafts.keys()].filter((id) => id.startsWith(`${place}/`)).map((id) => id.slice(place.length + 1));

function Conflict({ current, time, mine, onReplace, onDiscard }) {
  return html`<div class="conflict" role="alert">
    <p class="problem">Not saved. ${current.entries ? `At ${time}, the value was:` : "The value has expired or was deleted. A new one does not expire."}
      ${" "}<${Ttl} seconds=${current.ttl} /></p>
    ${current.entries > 0 && (current.rows ?? [current]).map(({ text }) => html`<pre class="text">${text}</pre>`)}
    <p>Your value:</p><pre class="text">${mine}</pre>
    <div class="line">
      <button type="button" class="danger" onClick=${onReplace}>Replace</button>
      <button type="button" onClick=${onDiscard}>Discard mine</button>
    </div>
  </div>`;
}

/** Edits the value at `place`, or its entry `entry`, of which the version `shown` is on the page.
 * With `asksForKey`, the user types the key. `toEdit` builds the request from the JSON and the key. */
export class ValueForm extends Component {
  state = { conflict: null };
  form = createRef();

  componentDidMount() {
    if (this.props.ref) this.props.ref.current = this;
  }

  get draft() {
    return draftId(this.props.place, this.props.entry);
  }

  /** Puts `text` into the field, as a draft of the version that is shown. */
  async begin(text) {
    const isTyped = drafts.has(this.draft) && drafts.get(this.draft).text !== text;
    if (isTyped && !await this.context.confirm("Discard", "This replaces the text that you have typed with the stored value.")) return;
    drafts.set(this.draft, { text, version: this.props.shown.version });
    this.setState({ conflict: null }, () => this.form.current.value.focus());
  }

  /** Writes `text` to `key`, if that still has `version`. Without a version, the key must be new. */
  save = (text, key, version) => this.context.editor.run(async () => {
    const { place, toEdit, asksForKey, onSaved } = this.props;
    const edit = toEdit(asJson(text), key);
    const focused = document.activeElement;
    const typed = { [this.draft]: text, ...asksForKey && { [`${this.draft} key`]: key } };
    const finish = async () => {
      const isCleared = discardIfUnchanged(typed);
      this.setState({ conflict: null });
      if (isCleared && document.activeElement === focused) this.form.current?.querySelector("input, textarea")?.focus();
      if (isCleared) return onSaved?.();
      // The user has kept typing, and thereby continues from the value that is now saved.
      const saved = await readCurrent(place, key).catch(() => null);
      const isOwn = (saved?.rows ?? [saved]).every((each) => each?.text === formatValue(parseExactly(asJson(text))));
      if (isOwn && drafts.has(this.draft)) drafts.get(this.draft).version = saved.version;
    };
    const onConflict = async () => this.showConflict(await readCurrent(place, key), text, key);
    const current = await readCurrent(place, key);
    if (!version && current.entries) return this.showConflict(current, text, key);
    await this.context.editor.send({ ...keepingTtl(edit, current), version: version ?? current.version, onSaved: finish, onConflict })
      .catch((problem) => (problem.status === 412 ? onConflict() : Promise.reject(problem)));
  });

  /** Shows `current` with its time. It is not kept up to date, because Replace must name a value that the user has read. */
  showConflict(current, text, key) {
    const conflict = { current, time: formatTime(new Date()), text, key };
    this.setState({ conflict }, () => this.form.current?.scrollIntoView({ block: "nearest" }));
  }

  submit = (event) => {
    event.preventDefault();
    const { entry, asksForKey, shown } = this.props;
    const { key, value } = event.target;
    this.save(value.value, asksForKey ? key.value : entry, asksForKey ? null : drafts.get(this.draft)?.version ?? shown.version);
  };

  discard = () => {
    drafts.delete(this.draft);
    if (this.props.asksForKey) drafts.delete(`${this.draft} key`);
    this.setState({ conflict: null }, this.props.onSaved);
  };

  render({ shown, text, rows = 1, asksForKey, action, children }, { conflict }) {
    return html`<form ref=${this.form} class="line" onSubmit=${this.submit} onInput=${() => conflict && this.setState({ conflict: null })}>
      ${asksForKey && html`<${Field} draft="${this.draft} key" name="key" required placeholder="key" aria-label="Key" />`}
      <${Field} draft=${this.draft} text=${text} version=${shown?.version} name="value" rows=${rows} required
        placeholder="text or JSON" aria-label="Value" />
      <button>${action}</button>
      ${children}
      ${conflict && html`<${Conflict} key=${conflict.current.version} current=${conflict.current} time=${conflict.time} mine=${conflict.text} onDiscard=${this.discard}
        onReplace=${() => this.save(conflict.text, conflict.key, conflict.current.version)} />`}
    </form>`;
  }
}
