// The health and names of the sharded maps. Their entries are spread over the members and are not browsed.

import { read } from "./agent.js";
import { Component, Label, StatusIcon, formatBytes, html, pluralize } from "./page.js";

const RELOAD_DELAY_MS = 2000; // Limits reloads while the data keeps changing.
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

export class ShardedMaps extends Component {
  state = { names: [] };

  componentDidMount() {
    this.load();
  }

  componentDidUpdate(previous) {
    if (previous.version !== this.props.version) this.timer ??= setTimeout(() => this.load(), RELOAD_DELAY_MS);
  }

  componentWillUnmount() {
    clearTimeout(this.timer);
  }

  async load() {
    this.timer = null;
    try {
      this.setState({ names: Object.keys((await read("v1/sharded")).names) });
    } catch {
      // Keep the previous names. The list of replicated values reports the problem.
    }
  }

  render({ find }, state) {
    const names = state.names.filter((name) => name.toLowerCase().includes(find.toLowerCase()));
    if (!names.length) return null;
    return html`<div class="sharded">
      <h3>Sharded maps</h3>
      <ul class="rows scroll" tabindex="0" aria-label="Sharded maps">
        ${names.slice(0, MAX_NAMES).map((name) => html`<li key=${name}><bdi><${Label} text=${name} /></bdi></li>`)}
        ${names.length > MAX_NAMES && html`<li class="soft">and ${names.length - MAX_NAMES} more</li>`}
      </ul>
    </div>`;
  }
}
