// The members panel (a graph or a table), the member details dialog, and the suspicions panel.

import { read } from "./agent.js";
import { Editor } from "./editing.js";
import { compareNames, formatCommand, formatDuration, formatRtt, pluralize } from "./formats.js";
import { Graph } from "./graph.js";
import { Loader } from "./loading.js";
import { Component, Dialog, Status, StatusIcon, createRef, html, moveFocus, tabStop } from "./page.js";

const MAX_GRAPH_MEMBERS = 30; // Larger clusters default to the table.
const MAX_PHONE_GRAPH_MEMBERS = 7; // More members would be too close together for a finger.
const MAX_TABLE_ROWS = 500;
const STATE_ORDER = ["failed", "suspect", "alive", "left"]; // Most urgent first.

const formatTags = (member) => Object.entries(member.tags).map(([key, value]) => `${key}=${value}`);

const formatState = (member) => (member.observer ? `${member.state} observer` : member.state);

/** Returns whether each of `words` is the member's state, or occurs in its name, address or tags. */
function matches(member, words) {
  const text = [member.name, member.address, ...formatTags(member)].join(" ").toLowerCase();
  return words.every((word) => formatState(member).split(" ").includes(word) || text.includes(word));
}

function Table({ me, members, onOpen }) {
  const rows = [...members].sort(
    (a, b) => STATE_ORDER.indexOf(a.state) - STATE_ORDER.indexOf(b.state) || compareNames(a.name, b.name),
  );
  const hidden = rows.length - MAX_TABLE_ROWS;
  return html`<div class="scroll" onKeyDown=${moveFocus}>
    <table>
      <thead><tr><th>Name</th><th>State</th><th class="number">RTT</th><th>Address</th><th>Tags</th></tr></thead>
      <tbody>
        ${rows.slice(0, MAX_TABLE_ROWS).map(
          (member, index) => html`<tr key=${member.id} class=${member.state}>
            <td><button class="link" data-row tabindex=${tabStop(index)} onClick=${() => onOpen(member.name)}>${member.name}</button></td>
            <td><${StatusIcon} state=${member.state} /> ${formatState(member)}</td>
            <td class="number">${member.name === me ? "this agent" : formatRtt(member.rtt)}</td>
            <td class="mono">${member.address}</td>
            <td class="soft">${formatTags(member).join(" ")}</td>
          </tr>`,
        )}
      </tbody>
    </table>
    ${hidden > 0 && html`<p class="soft">${pluralize(hidden, "more member")} not shown. Use the filter.</p>`}
  </div>`;
}

/** Explains how to add a second member. */
function JoinHint({ application, join: { arguments: words, needs_secret: needsSecret } }) {
  if (application) return html`<p class="hint">This process is the only member. Other processes of ${application} on this host join when they start.</p>`;
  return html`<div class="hint">
    <p>This agent is the only member. To start a second one on its host, ${needsSecret && "set COTERIE_SECRET to this agent's secret, and "}run:</p>
    <pre>${formatCommand(null, words)}</pre>
    ${needsSecret && html`<p>No agent can join one that was started with --dev, because its secret is random.</p>`}
  </div>`;
}

export class Members extends Component {
  state = { filter: "", view: "" };

  render({ live, unreached, problem, onOpen }, { filter, view }) {
    const { members, name: me } = live;
    const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
    const matching = members.filter((member) => matches(member, words));
    const maxInGraph = matchMedia("(max-width: 720px)").matches ? MAX_PHONE_GRAPH_MEMBERS : MAX_GRAPH_MEMBERS;
    // The graph has no place for a member that has left.
    const hasOnlyLeft = matching.length > 0 && matching.every((member) => member.state === "left");
    const shown = hasOnlyLeft ? "table" : view || (members.length > maxInGraph ? "table" : "graph");
    const choice = (value) => html`<button aria-pressed=${shown === value}
      onClick=${() => this.setState({ view: value })}>${value === "graph" ? "Graph" : "Table"}</button>`;
    return html`<section class="panel members" id="members">
      <header>
        <h2>Members</h2>
        <input type="search" placeholder="name, state or tag" aria-label="Filter members"
          value=${filter} onInput=${(event) => this.setState({ filter: event.target.value })} />
        <div class="choice" role="group" aria-label="View">${choice("graph")}${choice("table")}</div>
      </header>
      ${problem && html`<p class="problem" role="alert">Cannot check the links: ${problem}</p>`}
      ${!matching.length ? html`<p class="soft">No member matches the filter.</p>` : shown === "graph"
        ? html`<${Graph} me=${me} members=${matching} unreached=${unreached} onOpen=${onOpen} />`
        : html`<${Table} me=${me} members=${matching} onOpen=${onOpen} />`}
      ${members.length === 1 && html`<${JoinHint} join=${live.join} application=${live.application} />`}
    </section>`;
  }
}

/** Shows a member's details and its suspicion history. */
export class MemberDialog extends Loader {
  editor = new Editor(this);
  dialog = createRef();

  async fetch() {
    return (await read("v1/members/why", { name: this.props.member.name })).cases;
  }

  forceLeave = () => this.editor.run(async () => {
    const { name } = this.props.member;
    const { confirm } = this.context;
    const close = () => this.dialog.current?.close();
    const edit = { method: "POST", path: "v1/members/force-leave", query: { name }, what: `force ${name} to leave`, onSaved: close, onUnknown: close };
    const report = this.props.hasLostData ? " This also dismisses the report of the data that was lost with it." : "";
    const what = `This removes 1 member, ${name}, from the cluster. Do this only if it has stopped permanently. The others
      take over its bounded-counter rights, which can be spent twice if it is merely cut off.${report}`;
    if (!await confirm("Force leave", what)) return;
    await this.editor.send(edit).catch(async (problem) => {
      if (!problem.fields?.shards) throw problem;
      const loss = `Only ${name} has ${pluralize(problem.fields.shards, "shard")}. If it leaves, the entries of the sharded maps in
        them are lost for good, as with --lose-shards. To keep them, start it again instead.`;
      if (await confirm("Lose shards", loss)) await this.editor.send({ ...edit, query: { name, lose_shards: true } });
    });
  });

  render({ member, onClose }, { data: cases }, { session: { isAdmin } }) {
    const isUnreachable = member.state === "suspect" || member.state === "failed";
    const facts = [
      ["state", html`<${StatusIcon} state=${member.state} /> ${formatState(member)}`],
      ["address", member.address],
      ["round-trip time", formatRtt(member.rtt) || "not measured"],
      ["id", member.id],
      ["incarnation", member.incarnation],
      ...Object.entries(member.tags).map(([key, value]) => [`tag ${key}`, value]),
    ];
    return html`<${Dialog} ref=${this.dialog} title=${member.name} onClose=${onClose}>
      ${this.renderStatus()}
      <dl>${facts.map(([term, fact]) => html`<dt key=${term}>${term}</dt><dd>${fact}</dd>`)}</dl>
      <h3>Suspicions</h3>
      ${cases?.length === 0 && html`<p class="soft">No suspicions recorded.</p>`}
      <ul class="plain">${cases?.map((each) => html`<li>${each.words}</li>`)}</ul>
      ${isUnreachable && html`<footer>
        ${isAdmin ? html`<button class="danger" onClick=${this.forceLeave}>Force leave</button>`
          : html`<span class="soft">Forcing a member to leave requires an admin token.</span>`}
      </footer>`}
      ${this.editor.state !== "idle" && this.editor.render()}
    <//>`;
  }
}

/** Formats an age. Small values are not shown exactly, because the page polls every few seconds. */
const formatAge = (seconds) => (seconds < 10 ? "just now" : `${formatDuration(seconds)} ago`);

/** Lists recent suspicions with their accusers and outcomes. */
export function Suspicions({ data, problem, onOpen }) {
  const cases = data?.cases;
  const outcomeIcons = { open: "suspect", failed: "failed", left: "left" };
  return html`<section class="panel suspicions">
    <header><h2>Suspicions</h2></header>
    <${Status} data=${data} problem=${problem} />
    ${cases?.length === 0 && html`<p class="soft">No member has been suspected.</p>`}
    <ul class="rows scroll" onKeyDown=${moveFocus}>
      ${cases?.map((each, index) => {
        const outcome = each.outcome === "open" ? "still suspected" : each.outcome;
        const took = each.ended_ago === null ? "" : ` within ${formatDuration(each.began_ago - each.ended_ago)}`;
        const accusers = each.accusers.map((accuser) => accuser.name).join(", ");
        return html`<li title=${each.words}>
          <${StatusIcon} state=${outcomeIcons[each.outcome] ?? "alive"} />
          <span><button class="link" data-row tabindex=${tabStop(index)} onClick=${() => onOpen(each.name)}>${each.name}</button>
            <span class="soft"> accused by </span>${accusers}<span class="soft">: ${outcome}${took}</span></span>
          <time>${formatAge(each.began_ago)}</time>
        </li>`;
      })}
    </ul>
  </section>`;
}
