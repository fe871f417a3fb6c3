// The health and names of the sharded maps. Their entries are spread over the members, so they are only looked up.

import { read, request } from "./agent.js";
import { Field } from "./drafts.js";
import { formatBytes, formatValue, parseExactly, pluralize } from "./formats.js";
import { Loader } from "./loading.js";
import { Label, StatusIcon, html, moveFocus, tabStop } from "./page.js";

const MAX_NAMES = 100;

/** Shows whether the cluster's shards have their replicas, and how much this member stores. */
export function ShardHealth({ problems, unreachable, copies, held, bytes, moving }) {
  return html`<section class="panel shards">
    <header><h2>Shards</h2><span class="soft">replication factor ${copies}</span></header>
    ${problems.length
      ? html`<p><${StatusIcon} state=${unreachable ? "failed" : "suspect"} /> ${problems.join(". ")}.</p>`
      : html`<p><${StatusIcon} state="alive" /> All shards are available.</p>`}
    <p class="soft">This member holds ${pluralize(held, "shard")} (${formatBytes(bytes)})${moving > 0 && `, with ${pluralize(moving, "transfer")} pending`}.</p>
  </section>`;
}

export class ShardedMaps extends Loader {
  async fetch() {
    return Object.keys((await read("v1/sharded")).names);
  }

  // The list of replicated values, just above, reports any problem.
  render({ find, onOpen }, { data }) {
    const names = (data ?? []).filter((name) => name.toLowerCase().includes(find.toLowerCase()));
    if (!names.length) return null;
    return html`<div class="sharded">
      <h3>Sharded maps</h3>
      <ul class="rows scroll values" aria-label="Sharded maps" onKeyDown=${moveFocus}>
        ${names.slice(0, MAX_NAMES).map((name, index) => html`<li key=${name}>
          <button data-row tabindex=${tabStop(index)} onClick=${() => onOpen({ sharded: name })}><bdi><${Label} text=${name} /></bdi></button>
        </li>`)}
        ${names.length > MAX_NAMES && html`<li class="soft">and ${names.length - MAX_NAMES} more</li>`}
      </ul>
    </div>`;
  }
}

/** Shows the value of one key of a sharded map. */
export class ShardedLookup extends Loader {
  async fetch() {
    const { key } = this.state;
    if (key === undefined) return {};
    try {
      const body = await request("GET", "v1/sharded", { query: { name: this.props.name, key } });
      return { key, text: formatValue(parseExactly(body).value) };
    } catch (problem) {
      if (problem.status !== 404) throw problem;
      return { key, text: null };
    }
  }

  componentDidMount() {
    super.componentDidMount();
    document.querySelector(".value-pane").scrollIntoView({ block: "nearest" });
  }

  lookUp(event) {
    event.preventDefault();
    this.poller.cancel();
    this.setState({ key: event.target.key.value, data: null, problem: "" }, this.poller.load);
  }

  render({ name }, { data }) {
    return html`<div class="value-pane">
      <header><h3><bdi><${Label} text=${name} /></bdi><span class="soft"> sharded map</span></h3></header>
      <form class="line" onSubmit=${(event) => this.lookUp(event)}>
        <${Field} draft="sharded key" name="key" rows="1" placeholder="key" aria-label="Key" /><button>Look up</button>
      </form>
      ${this.renderStatus()}
      ${data?.text === null && html`<p class="soft">There is no entry with the key <${Label} text=${data.key} />.</p>`}
      ${data?.text && html`<p class="soft">The key <${Label} text=${data.key} /> has the value:</p><pre class="text">${data.text}</pre>`}
      <p class="soft">To list or change the entries, use <code>coterie sharded</code>.</p>
    </div>`;
  }
}
