// An editor for each CRDT type.

import { read } from "./agent.js";
import { Component, Label, Loading, createRef, html, resetIfUnchanged } from "./page.js";
import { Values } from "./values.js";

/** Converts user input to JSON. A string needs no quotes unless it starts like JSON. */
function asJson(text) {
  try {
    JSON.parse(text);
    // Return the original text, because parsing would round large integers.
    return text;
  } catch (error) {
    if (/^\s*["[{]/.test(text)) throw new Error(`Invalid JSON: ${error.message}`);
    return JSON.stringify(text);
  }
}

/** A button that performs a write. It is omitted if the user may not write. */
const EditButton = (props, { canWrite }) => canWrite && html`<button ...${props} />`;

/** A form that submits a write. It is omitted if the user may not write.
 * `onSend` receives the fields and returns whether it succeeded. */
class EditForm extends Component {
  state = { problem: "" };

  async submit(event) {
    event.preventDefault();
    const form = event.target;
    const fields = Object.fromEntries(new FormData(form));
    const focused = document.activeElement;
    try {
      const done = await this.props.onSend(fields, event.submitter?.value);
      this.setState({ problem: "" });
      // The user may have typed or moved to another field while the request was in flight.
      const isCleared = done && !this.props.keepInput && resetIfUnchanged(form, fields);
      if (isCleared && document.activeElement === focused) form.querySelector("input, textarea").focus();
    } catch (error) {
      this.setState({ problem: error.message });
    }
  }

  render({ children }, { problem }, { canWrite }) {
    if (!canWrite) return null;
    return html`<form class="line" onSubmit=${(event) => this.submit(event)}>
      ${children}
      ${problem && html`<p class="problem" role="alert">${problem}</p>`}
    </form>`;
  }
}

/** The input for the value of a register or a map entry. */
const JsonInput = (props) => html`<textarea name="value" rows="1" required spellcheck=${false}
  placeholder="text or JSON" aria-label="Value" ...${props} />`;

const COUNTER_ROUTES = { counter: "v1/counters", gcounter: "v1/gcounters", bounded: "v1/bounded" };

/** Returns the arguments of `send` that apply `operation`, with the operand `json`, to a value. */
function buildRequest({ path, type }, operation, json) {
  const [{ key: name }, ...inner] = path;
  if (inner.length) {
    const keys = JSON.stringify(inner.map((step) => step.key));
    const content = operation === "add" || operation === "remove" ? `[${json}]` : json;
    return ["POST", "v1/ormaps", { name }, `{"path": ${keys}, "${operation}": ${content}}`];
  }
  switch (operation) {
    case "increment":
      return ["POST", COUNTER_ROUTES[type], { name }, `{"increment": ${json}}`];
    case "reset":
      return ["POST", "v1/counters/reset", { name }];
    case "add":
      return ["PUT", "v1/sets", { name, element: JSON.parse(json) }];
    case "remove":
      return ["DELETE", "v1/sets", { name, element: JSON.parse(json) }];
    default:
      return ["PUT", `v1/${operation}s`, { name }, json];
  }
}

/** Adds the remaining TTL of `key` in `page` to the arguments of `send`, because a write replaces the TTL.
 * `shown` is the version that the user has edited, which must not return as a permanent value. */
async function withTtl([method, route, query, body], page, key, shown) {
  const { ttl } = await read("v1/dashboard/data", { place: page.path.at(-1).place, key });
  if (shown?.ttl && !ttl) throw new Error("This value has expired or was replaced. Open it again.");
  if (ttl && page.path.length > 1) throw new Error("The dashboard cannot edit a nested value that has a TTL.");
  return [method, route, ttl ? { ...query, ttl: `${ttl.toFixed(3)}s` } : query, body];
}

const LossyNote = () => html`<span class="soft lossy">Not editable: JSON cannot represent this value</span>`;

const Amount = () => html`<input name="amount" required inputmode="numeric" pattern="[0-9]+"
  defaultValue="1" size="8" aria-label="Amount" title="a non-negative integer" />`;

function Counter({ page, name, change, send, others }, { canWrite }) {
  const transfer = ({ amount, to }) =>
    send("POST", "v1/bounded/transfer", { name }, `{"amount": ${BigInt(amount)}, "to": ${JSON.stringify(to)}}`);
  return html`<output class="large">${page.text}</output>
    <${EditForm} keepInput onSend=${(fields, sign) => change("increment", `${sign}${BigInt(fields.amount)}`)}>
      <${Amount} />
      <button value="">Add</button>
      ${page.type !== "gcounter" && html`<button value="-">Subtract</button>`}
      ${page.type === "counter" && html`<button type="button" onClick=${() => change("reset", "true")}>Reset</button>`}
    <//>
    ${page.type === "bounded" && html`
      <p class="soft">This member holds the rights to subtract ${page.rights}.${canWrite && others.length > 0 && " Transfer rights to another member:"}</p>
      ${others.length > 0 && html`<${EditForm} keepInput onSend=${transfer}>
        <${Amount} />
        <select name="to" aria-label="To">${others.map((name) => html`<option>${name}</option>`)}</select>
        <button>Transfer</button>
      <//>`}`}`;
}

function Flag({ page, change }) {
  const on = page.text === "true";
  return html`<output class="large">${on ? "on" : "off"}</output>
    <div class="line"><${EditButton} onClick=${() => change("flag", `${!on}`)}>Turn ${on ? "off" : "on"}<//></div>`;
}

function Register({ page, send }) {
  const set = async ({ value }) => send(...await withTtl(buildRequest(page, "register", asJson(value)), page, "", page));
  const edit = (event) => {
    const field = event.target.form.value;
    field.value = page.text;
    field.focus();
  };
  // The key discards the edited text when the value expires.
  return html`<pre class="text">${page.text}</pre>
    <${EditForm} key=${page.ttl ? "expiring" : "permanent"} onSend=${set}>
      <${JsonInput} /><button>Set</button>
      ${page.is_lossy ? html`<${LossyNote} />`
        : !page.cut_from && html`<button type="button" class="quiet" onClick=${edit}>Edit</button>`}
    <//>`;
}

function MvRegister({ page, change }, { canWrite }) {
  const hasConflict = page.rows.length > 1;
  return html`${hasConflict && html`<p>These values were written concurrently.${canWrite && " Keep one, or set a new value:"}</p>`}
    <ul class="rows">
      ${page.rows.map((row) => html`<li key=${row.text}><pre class="text">${row.text}</pre>
        ${hasConflict && row.is_lossy && html`<${LossyNote} />`}
        ${hasConflict && !row.cut_from && !row.is_lossy && html`<${EditButton} onClick=${() => change("mvregister", row.text)}>Keep<//>`}</li>`)}
    </ul>
    <${EditForm} onSend=${({ value }) => change("mvregister", asJson(value))}><${JsonInput} /><button>Set</button><//>`;
}

function SetEditor({ page, change, send, filter }) {
  const add = async ({ element }) => send(...await withTtl(buildRequest(page, "add", JSON.stringify(element)), page, element));
  return html`<${EditForm} onSend=${add}>
      <input name="element" required placeholder="element" aria-label="Element" /><button>Add</button>
    <//>
    ${filter()}
    <ul class="rows scroll">
      ${page.rows.map((row) => html`<li key=${row.key}>
        <bdi class="text"><${Label} text=${row.key} /></bdi>
        ${row.is_text && html`<${EditButton} class="quiet" aria-label="Remove ${row.key}"
          onClick=${() => change("remove", JSON.stringify(row.key))}>Remove<//>`}
      </li>`)}
    </ul>`;
}

const NESTED_TYPES = ["counter", "set", "register", "flag", "mvregister", "ormap"];

/** The editor for an `ormap`, whose values are nested CRDTs with their own editors. */
function OrMapEditor({ page, filter, onOpen }) {
  const { place } = page.path.at(-1);
  return html`<${EditForm} onSend=${({ name, type }) => onOpen({ place, name, type })}>
      <input name="name" placeholder="new key" aria-label="New key" />
      <select name="type" aria-label="Type">${NESTED_TYPES.map((type) => html`<option>${type}</option>`)}</select>
      <button>Open</button>
    <//>
    ${filter()}
    <${Values} rows=${page.rows} onOpen=${onOpen} />`;
}

const Line = ({ children }) => html`<div class="line">${children}</div>`;

/** A map entry, which can be expanded to view and edit its full value. */
class Entry extends Component {
  state = { expanded: null, problem: "", isLoading: false };
  item = createRef();

  async open() {
    const { row, place } = this.props;
    this.setState({ isLoading: true });
    try {
      this.setState({ expanded: await read("v1/dashboard/text", { place, start: row.start }), problem: "" });
    } catch (problem) {
      this.setState({ problem: problem.message });
    }
    this.setState({ isLoading: false });
  }

  async put({ value }) {
    const done = await this.props.put(this.props.row.key, value, this.state.expanded);
    const isUnchanged = this.item.current?.querySelector("textarea")?.value === value;
    if (done && isUnchanged) this.setState({ expanded: null });
    return done;
  }

  render({ row, name, send }, { expanded, problem, isLoading }, { canWrite }) {
    const fullLength = expanded?.cut_from;
    const close = () => this.setState({ expanded: null });
    return html`<li class="entry" ref=${this.item}>
      <bdi class="key"><${Label} text=${row.key} /></bdi>
      ${expanded
        ? html`<${canWrite ? EditForm : Line} keepInput onSend=${(fields) => this.put(fields)}>
            <${JsonInput} rows=${Math.min(12, 1 + expanded.text.length / 60)} defaultValue=${expanded.text} readonly=${!canWrite || fullLength || expanded.is_lossy || !row.is_text} />
            ${fullLength ? html`<span class="soft">Truncated from ${fullLength.toLocaleString("en")} characters</span>`
              : expanded.is_lossy ? html`<${LossyNote} />`
              : row.is_text && html`<${EditButton}>Put<//>`}
            <button type="button" class="quiet" onClick=${close}>Close</button>
          <//>`
        : html`<button class="text value" title=${canWrite ? "View and edit" : "View"} onClick=${() => this.open()}>
            ${row.text}${row.cut_from && "…"}</button>
          ${row.is_text && html`<${EditButton} class="quiet" aria-label="Delete ${row.key}"
            onClick=${() => send("DELETE", "v1/maps", { name, key: row.key })}>Delete<//>`}`}
      ${isLoading && html`<${Loading} />`}
      ${problem && html`<p class="problem" role="alert">${problem}</p>`}
    </li>`;
  }
}

function MapEditor({ page, name, send, filter }) {
  const { place } = page.path.at(-1);
  const put = async (key, value, shown) =>
    send(...await withTtl(["PUT", "v1/maps", { name, key }, asJson(value)], page, key, shown));
  return html`<${EditForm} onSend=${({ key, value }) => put(key, value)}>
      <input name="key" placeholder="key" aria-label="Key" /><${JsonInput} /><button>Put</button>
    <//>
    ${filter()}
    <ul class="rows scroll">
      ${page.rows.map((row) => html`<${Entry} key=${row.start} row=${row} name=${name} place=${place} send=${send} put=${put} />`)}
    </ul>`;
}

const EDITORS = {
  counter: Counter, gcounter: Counter, bounded: Counter, flag: Flag, register: Register,
  mvregister: MvRegister, set: SetEditor, map: MapEditor, ormap: OrMapEditor,
};

/** Renders the editor for the value in `page`. `send` performs a write request. */
export function Operations(props) {
  const { page, send } = props;
  const change = (operation, json) => send(...buildRequest(page, operation, json));
  return html`<${EDITORS[page.type]} ...${props} name=${page.path[0].key} change=${change} />`;
}
