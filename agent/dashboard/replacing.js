// The form that replaces a register or an entry of a map.
//
// A draft remembers the version that was shown when its field was opened, and every attempt sends
// that version. Only the Replace of a conflict, which shows the newer value, sends another.

import { read } from "./agent.js";
import { Field, discardIfUnchanged, drafts } from "./drafts.js";
import { asJson, formatTime, formatValue, parseExactly } from "./formats.js";
import { Component, Ttl, createRef, html } from "./page.js";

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
    ${current.entries > 0 && (current.rows ?? [current]).map((each) => html`<pre class="text">${each.text}${each.cut_from && "…"}</pre>`)}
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
  /** The version that was shown when the field first got the focus. The user may have copied its text. */
  opened = undefined;
  /** Ends once the latest save has learned its version. */
  saving = null;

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
    this.opened = this.props.shown.version;
    drafts.set(this.draft, { text, version: this.opened });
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
      if (isCleared) onSaved?.();
      if (asksForKey) return;
      // Further typing continues from the value that is now saved.
      const saved = await readCurrent(place, key).catch(() => null);
      const isOwn = (saved?.rows ?? [saved]).every((each) => each?.text === formatValue(parseExactly(asJson(text))));
      if (isOwn && drafts.has(this.draft)) drafts.get(this.draft).version = saved.version;
      this.opened = saved?.version ?? this.opened;
      this.forceUpdate();
    };
    const onConflict = async () => this.showConflict(await readCurrent(place, key), text, key);
    const current = await readCurrent(place, key);
    if (!version && current.entries) return this.showConflict(current, text, key);
    await this.context.editor.send({ ...keepingTtl(edit, current), version: version ?? current.version, onSaved: () => (this.saving = finish()), onConflict })
      .catch((problem) => (problem.status === 412 ? onConflict() : Promise.reject(problem)));
  });

  /** Shows `current` with its time. It is not kept up to date, because Replace must name a value that the user has read. */
  showConflict(current, text, key) {
    const conflict = { current, time: formatTime(new Date()), text, key };
    this.setState({ conflict }, () => this.form.current?.scrollIntoView({ block: "nearest" }));
  }

  onFocus = () => {
    this.opened ??= this.props.shown?.version;
    this.forceUpdate();
  };

  submit = async (event) => {
    event.preventDefault();
    const [key, text] = [event.target.key?.value, event.target.value.value];
    await this.saving;
    const { entry, asksForKey, shown } = this.props;
    this.save(text, asksForKey ? key : entry, asksForKey ? null : drafts.get(this.draft)?.version ?? shown.version);
  };

  discard = () => {
    this.opened = this.state.conflict.current.version;
    drafts.delete(this.draft);
    if (this.props.asksForKey) drafts.delete(`${this.draft} key`);
    this.setState({ conflict: null }, this.props.onSaved);
  };

  render({ shown, text, rows = 1, asksForKey, action, children }, { conflict }) {
    return html`<form ref=${this.form} class="line" onSubmit=${this.submit} onInput=${() => conflict && this.setState({ conflict: null })}>
      ${asksForKey && html`<${Field} draft="${this.draft} key" name="key" required placeholder="key" aria-label="Key" />`}
      <${Field} draft=${this.draft} text=${text} version=${this.opened ?? shown?.version} onFocus=${this.onFocus} name="value" rows=${rows} required
        placeholder="text or JSON" aria-label="Value" />
      <button>${action}</button>
      ${children}
      ${conflict && html`<${Conflict} key=${conflict.current.version} current=${conflict.current} time=${conflict.time} mine=${conflict.text} onDiscard=${this.discard}
        onReplace=${() => this.save(conflict.text, conflict.key, conflict.current.version)} />`}
    </form>`;
  }
}
