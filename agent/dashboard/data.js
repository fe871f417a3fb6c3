// The data browser: a paged list of names, and the contents of the selected name.

import { read } from "./agent.js";
import { Editor, confirmingCurrent } from "./editing.js";
import { Loader } from "./loading.js";
import { Operations } from "./operations.js";
import { Component, Label, Loading, Ttl, compareNames, formatCommand, formatVariable, html, pluralize } from "./page.js";
import { ShardedLookup, ShardedMaps } from "./sharded.js";
import { Values } from "./values.js";

const PAGE_ROWS = 100; // Must match the agent's page size.
const SEARCH_DELAY_MS = 400; // Debounces the filter.

/** Base class that loads the rows of `selection` page by page. */
class PagedList extends Loader {
  state = { ...this.state, find: "", starts: [""] };

  fetch() {
    const { find, starts } = this.state;
    return read("v1/dashboard/data", { ...this.props.selection, start: starts.at(-1), find });
  }

  componentDidUpdate() {
    const { data, starts, isLoading } = this.state;
    // The last entries have been deleted.
    if (!isLoading && starts.length > 1 && !data.rows.length && !data.next) this.goToPage(starts.slice(0, -1));
  }

  find(text) {
    this.setState({ find: text, starts: [""], isLoading: true });
    this.loadAfter(SEARCH_DELAY_MS);
  }

  goToPage(starts) {
    this.cancel();
    this.setState({ starts, isLoading: true }, () => this.load());
  }

  /** Renders the search field and the pagination buttons. */
  filter(what) {
    const { data: page, find, starts, isLoading } = this.state;
    const first = (starts.length - 1) * PAGE_ROWS + 1;
    const rows = page?.rows.length ?? 0;
    return html`<div class="line">
      <input type="search" placeholder="find ${what}" aria-label="Find ${what}" value=${find}
        onInput=${(event) => this.find(event.target.value)} />
      ${(starts.length > 1 || page?.next) && html`
        <button aria-label="Previous page" disabled=${starts.length === 1} onClick=${() => this.goToPage(starts.slice(0, -1))}>‹</button>
        ${rows > 0 && html`<span class="soft">${first.toLocaleString("en")}–${(first + rows - 1).toLocaleString("en")}
          ${page?.type && !page.has_more && !find && ` of ${page.entries.toLocaleString("en")}`}</span>`}
        <button aria-label="Next page" disabled=${isLoading || !page?.next} onClick=${() => this.goToPage([...starts, page.next])}>›</button>`}
      ${isLoading && page && html`<${Loading} />`}
      ${!isLoading && find && page?.type && !rows && !page.next && html`<span class="soft">Nothing matches the filter.</span>`}
    </div>`;
  }
}

class Names extends PagedList {
  render({ open, onOpen }, { data: page, find }) {
    return html`<div class="names">
      ${this.filter("a name")}
      ${this.renderStatus()}
      ${page && !page.rows.length && html`<p class="soft empty">${find ? "No name matches the filter." : "There is no data yet."}</p>`}
      ${page && html`<${Values} rows=${page.rows} open=${open} onOpen=${onOpen} />`}
      <${ShardedMaps} find=${find} onOpen=${onOpen} />
    </div>`;
  }
}

/** Describes a value for a confirmation, as in "a map with 5,000 entries". */
function describeValue({ type, entries, has_more: hasMore, text }) {
  if (!["map", "set", "ormap"].includes(type)) return `the ${type}${text ? ` with the value ${text.slice(0, 80)}` : ""}`;
  return `the ${type} with ${hasMore ? "over " : ""}${type === "set" ? pluralize(entries, "element") : pluralize(entries, "entry", "entries")}`;
}

const contentOf = ({ entries, text, rows }) => JSON.stringify([entries, text, rows?.map((row) => [row.key, row.text])]);

class Value extends PagedList {
  editor = new Editor(this);
  /** The rows of a map in which the user has typed. They stay on the page until they are closed. */
  drafts = new Map();

  getChildContext() {
    return { editor: this.editor };
  }

  componentDidUpdate(_, previous) {
    super.componentDidUpdate();
    const page = this.state.data;
    // On a phone, the pane is below the names.
    if (page && !previous.data) document.querySelector(".value-pane").scrollIntoView({ block: "nearest" });
    if (page?.entries && !previous.data?.entries) this.props.onExists(page.path[0].place);
    if (previous.data && contentOf(page) !== contentOf(previous.data)) this.editor.noteChanges(page.path[0].key, 1);
  }

  componentWillUnmount() {
    super.componentWillUnmount();
    this.editor.noteChanges(this.state.data?.path[0].key, Infinity);
  }

  /** Sends a write, and returns whether it was saved. See `Editor.send`. */
  send = async (write, prepare) => {
    if (!this.state.data.path.every((step) => step.is_text)) return this.editor.refuse("The dashboard cannot edit values under a binary key.");
    const isSaved = await this.editor.send(write, prepare);
    this.load();
    return isSaved;
  };

  /** Deletes the selected value after confirmation, and then opens its parent. */
  async drop({ path }) {
    const [{ key: name }, ...inner] = path;
    const selected = location.hash;
    const write = inner.length
      ? { method: "POST", path: "v1/ormaps", query: { name }, body: JSON.stringify({ path: inner.map((step) => step.key), delete: true }) }
      : { method: "DELETE", path: "v1/names", query: { name } };
    // The agent deletes the name in all its types.
    const describe = (page) => `This deletes "${path.map((step) => step.key).join(" › ")}" on all members: ${[page, ...page.namesakes].map(describeValue).join(", and ")}.`;
    const confirm = confirmingCurrent(this.context.confirm, "Delete", { path }, describe);
    if (await this.send(write, confirm) && location.hash === selected) this.props.onOpen(inner.length ? { place: path.at(-2).place } : {});
  }

  render({ selection, onOpen, others }, { data: page }, { canWrite }) {
    if (!page) return html`<div class="value-pane">${this.renderStatus()}</div>`;
    const { path, type } = page;
    if (page.is_sharded && !page.entries) return html`<${ShardedLookup} name=${path[0].key} />`;
    return html`<div class="value-pane" aria-busy=${this.editor.state === "pending"} onInput=${this.editor.onInput}>
      <header>
        <h3>${path.map((step, index) =>
          index < path.length - 1
            ? html`<button class="link" onClick=${() => onOpen({ place: step.place })}><bdi><${Label} text=${step.key} /></bdi></button> › `
            : html`<bdi><${Label} text=${step.key} /></bdi>`)}
          <span class="soft"> ${type}</span></h3>
        <${Ttl} seconds=${Math.min(page.ttl ?? page.name_ttl, page.name_ttl ?? page.ttl)} />
        ${!canWrite && html`<b>read-only</b>`}
        ${canWrite && page.entries > 0 && html`<button class="quiet danger" onClick=${() => this.drop(page)}>Delete</button>`}
      </header>
      ${this.renderStatus()}
      ${selection.type && selection.type !== type && html`<p>This name already exists as a ${type}, so it cannot be a ${selection.type}.</p>`}
      ${page.is_sharded && html`<p>This is not the sharded map of the same name.</p>`}
      <${Operations} page=${page} send=${this.send} drafts=${this.drafts} others=${others} onOpen=${onOpen}
        filter=${() => this.filter(type === "set" ? "an element" : "a key")} />
      ${this.editor.render()}
    </div>`;
  }
}

const TYPES = ["counter", "set", "map", "register", "flag", "mvregister", "gcounter", "bounded", "ormap"];

/** A form that opens a name, which does not have to exist. The first write creates it. */
function NewName({ onNew }) {
  const submit = (event) => {
    event.preventDefault();
    onNew({ name: event.target.name.value, type: event.target.type.value });
    event.target.reset();
  };
  return html`<form class="line" onSubmit=${submit}>
    <input name="name" required placeholder="new name" aria-label="New name" />
    <select name="type" aria-label="Type">${TYPES.map((type) => html`<option>${type}</option>`)}</select>
    <button>Open</button>
  </form>`;
}

/** The shell line that points the CLI at this agent. Empty if the agent has the default address. */
const agentExport = location.host === "127.0.0.1:7848" ? "" : formatVariable("COTERIE_AGENT", location.origin);

const WRITE_SAMPLES = ["counter increment visits 5", "set add online alice", "map put config theme dark"];
const READ_SAMPLES = ["names", "members"];

function Empty({ live: { application, token } }, { canWrite }) {
  const exports = application ? "" : `${agentExport}${token ? formatVariable("COTERIE_TOKEN", "…") : ""}`;
  const commands = (canWrite ? WRITE_SAMPLES : READ_SAMPLES).map((line) => formatCommand(application, line.split(" ")));
  const advice = canWrite
    ? "Select a name to view and edit its value. To create a name, use the form above or"
    : "Select a name to view its value, or";
  return html`<div class="value-pane hint">
    <p>${advice} run in a shell${application && " on the application's host"}:</p>
    <pre>${exports}${commands.join("\n")}</pre>
  </div>`;
}

/** Reads the selection from the URL fragment, so that it survives a reload and can be shared. */
const selectionFromUrl = () => Object.fromEntries(new URLSearchParams(location.hash.slice(1)));

export class Data extends Component {
  state = { selection: selectionFromUrl(), existing: "" };

  componentDidMount() {
    window.addEventListener("hashchange", () => this.setState({ selection: selectionFromUrl(), existing: "" }));
  }

  open = (selection) => {
    location.hash = new URLSearchParams(selection).toString();
  };

  render({ live }, { selection, existing }, { canWrite }) {
    const isOpen = selection.place || selection.type;
    const others = live.members
      .filter((each) => each.state === "alive" && each.name !== live.name)
      .map((each) => each.name).sort(compareNames);
    return html`<section class="panel data" id="data">
      <header><h2>Data</h2>${canWrite && html`<${NewName} onNew=${this.open} />`}</header>
      <div class="halves">
        <${Names} selection=${{ keep: existing }} open=${existing || selection.place} onOpen=${this.open} />
        ${"sharded" in selection ? html`<${ShardedLookup} key=${selection.sharded} name=${selection.sharded} />`
          : isOpen ? html`<${Value} key=${JSON.stringify(selection)} selection=${selection} others=${others}
              onOpen=${this.open} onExists=${(place) => this.setState({ existing: place })} />`
          : html`<${Empty} live=${live} />`}
      </div>
    </section>`;
  }
}
