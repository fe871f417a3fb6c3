// The data browser: a paged list of names, and the contents of the selected name.

import { read } from "./agent.js";
import { Field, drafts } from "./drafts.js";
import { Editor } from "./editing.js";
import { abbreviate, compareNames, formatCommand, formatCount, formatVariable, pluralize } from "./formats.js";
import { Loader } from "./loading.js";
import { Operations, destroy, nameOf } from "./operations.js";
import { Component, Label, Loading, Ttl, html } from "./page.js";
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
    if (!isLoading && starts.length > 1 && data && !data.rows.length && !data.next) this.goToPage(starts.slice(0, -1));
  }

  find(text) {
    this.setState({ find: text, starts: [""], isLoading: true });
    this.poller.loadAfter(SEARCH_DELAY_MS);
  }

  goToPage(starts) {
    this.poller.cancel();
    this.setState({ starts, isLoading: true }, this.poller.load);
  }

  /** Renders the search field and the pagination buttons. */
  filter(what) {
    const { data: page, find, starts, isLoading } = this.state;
    const first = (starts.length - 1) * PAGE_ROWS + 1;
    const rows = page?.rows.length ?? 0;
    // A disabled button would lose the focus.
    const pageButton = (label, symbol, target) => html`<button aria-label=${label} aria-disabled=${!target} onClick=${() => target && this.goToPage(target)}>${symbol}</button>`;
    return html`<div class="line filter">
      <input type="search" placeholder="find ${what}" aria-label="Find ${what}" value=${find}
        onInput=${(event) => this.find(event.target.value)} />
      ${(starts.length > 1 || page?.next) && html`<div class="pager">
        ${pageButton("Previous page", "‹", starts.length > 1 && starts.slice(0, -1))}
        ${rows > 0 && html`<span class="soft">${formatCount(first)}–${formatCount(first + rows - 1)}${page?.type && !page.has_more && !find && ` of ${formatCount(page.entries)}`}</span>`}
        ${pageButton("Next page", "›", !isLoading && page?.next && [...starts, page.next])}
      </div>`}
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
function describeValue(value) {
  const { type, entries, has_more: hasMore, text } = value;
  if (!["map", "set", "ormap"].includes(type)) return `the ${type}${text ? ` with the value ${abbreviate(value)}` : ""}`;
  return `the ${type} with ${hasMore ? "over " : ""}${type === "set" ? pluralize(entries, "element") : pluralize(entries, "entry", "entries")}`;
}

class Value extends PagedList {
  editor = new Editor(this);

  getChildContext() {
    // A request cannot name a binary key.
    const isBinary = this.state.data?.path.some((step) => !step.is_text);
    const { session } = this.context;
    const readOnly = { __proto__: session, canWrite: false, readOnlyReason: "the dashboard cannot edit values under a binary key" };
    return { editor: this.editor, session: isBinary ? readOnly : session };
  }

  componentDidUpdate(_, previous) {
    super.componentDidUpdate();
    const page = this.state.data;
    // On a phone, the pane is below the names.
    if (page && !previous.data) document.querySelector(".value-pane").scrollIntoView({ block: "nearest" });
    if (page?.entries && !previous.data?.entries) this.props.onExists(page.path[0].place);
    // The result of an edit must show at once.
    if (this.editorState === "pending" && this.editor.state !== "pending") this.poller.load();
    this.editorState = this.editor.state;
  }

  /** Deletes the selected value after confirmation, and then opens its parent. */
  drop(page) {
    const selected = location.hash;
    // The agent deletes the name in all its types.
    const describe = (current) => `This deletes "${nameOf(page)}" on all members: ${[current, ...current.namesakes].map(describeValue).join(", and ")}.`;
    destroy({ ...this.context, editor: this.editor }, page, "delete", describe, () => {
      if (location.hash === selected) this.props.onOpen(page.path.length > 1 ? { place: page.path.at(-2).place } : {}, `Deleted "${nameOf(page)}".`);
    });
  }

  render({ selection, onOpen, others }, { data: page }) {
    const { canWrite, readOnlyReason } = this.getChildContext().session;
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
        ${canWrite && page.entries > 0 && html`<button class="quiet danger" onClick=${() => this.drop(page)}>Delete</button>`}
      </header>
      ${this.renderStatus()}
      ${selection.type && selection.type !== type && html`<p>This name already exists as a ${type}, so it cannot be a ${selection.type}.</p>`}
      ${!canWrite && html`<p class="soft">Read-only: ${readOnlyReason}.</p>`}
      ${page.is_sharded && html`<p>This is not the sharded map of the same name.</p>`}
      <${Operations} page=${page} others=${others} onOpen=${onOpen} redraw=${() => this.forceUpdate()}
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
    drafts.delete("new name");
  };
  return html`<form class="line" onSubmit=${submit}>
    <${Field} draft="new name" name="name" required placeholder="new name" aria-label="New name" />
    <select name="type" aria-label="Type">${TYPES.map((type) => html`<option>${type}</option>`)}</select>
    <button>Open</button>
  </form>`;
}

/** The shell line that points the CLI at this agent. Empty if the agent has the default address. */
const agentExport = location.host === "127.0.0.1:7848" ? "" : formatVariable("COTERIE_AGENT", location.origin);

const WRITE_SAMPLES = ["counter increment visits 5", "set add online alice", "map put config theme dark"];
const READ_SAMPLES = ["names", "members"];

function Empty({ live: { application, token } }, { session: { canWrite } }) {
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

/** Selects a value. Assigning an empty fragment to `location.hash` would scroll to the top. */
export function select(selection, message = "") {
  history.pushState(null, "", `#${new URLSearchParams(selection)}`);
  window.dispatchEvent(new CustomEvent("hashchange", { detail: message }));
}

export class Data extends Component {
  state = { selection: selectionFromUrl(), existing: "", message: "" };
  onSelected = ({ detail }) => this.setState({ selection: selectionFromUrl(), existing: "", message: detail });

  componentDidMount() {
    window.addEventListener("hashchange", this.onSelected);
  }

  componentWillUnmount() {
    window.removeEventListener("hashchange", this.onSelected);
  }

  render({ live }, { selection, existing, message }, { session: { canWrite } }) {
    const isOpen = selection.place || "name" in selection && TYPES.includes(selection.type);
    const others = live.members
      .filter((each) => each.state === "alive" && !each.observer && each.name !== live.name)
      .map((each) => each.name).sort(compareNames);
    return html`<section class="panel data" id="data">
      <header><h2>Data</h2><span class="soft deleted" role="status">${message}</span>${canWrite && html`<${NewName} onNew=${select} />`}</header>
      <div class="halves">
        <${Names} selection=${{ keep: existing }} open=${existing || selection.place} onOpen=${select} />
        ${"sharded" in selection ? html`<${ShardedLookup} key=${selection.sharded} name=${selection.sharded} />`
          : isOpen ? html`<${Value} key=${JSON.stringify(selection)} selection=${selection} others=${others}
              onOpen=${select} onExists=${(place) => this.setState({ existing: place })} />`
          : html`<${Empty} live=${live} />`}
      </div>
    </section>`;
  }
}
