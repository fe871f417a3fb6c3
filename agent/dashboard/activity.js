// The convergence panel and the cluster's event feed.

import { Field, discardIfUnchanged } from "./drafts.js";
import { Editor } from "./editing.js";
import { allOf, formatList, pluralize } from "./formats.js";
import { Component, Status, StatusIcon, html } from "./page.js";

function describeMinority({ present, expected, missing }) {
  return `Unknown: this member sees only ${present} of ${expected} expected members, and cannot compare its data with ${formatList(missing) ?? "the others"}.`;
}

/** Shows which members have all of this agent's data, currently and in recent polls. */
export function Convergence({ live, data: agreement, problem, history }) {
  const { holding, lacking } = agreement ?? { holding: [live.name], lacking: [] };
  const running = holding.length + lacking.length;
  const { minority } = live;
  const names = [...new Set([...holding, ...lacking, ...(minority?.missing ?? [])])];
  const summary = minority ? describeMinority(minority) : !live.ready ? `Unknown: this member is not ready: ${live.reason}.`
    : !agreement || problem ? "" : lacking.length
    ? `${formatList(lacking)} ${lacking.length === 1 ? "does" : "do"} not have all data yet.`
    : running === 1
      ? "There are no other members to replicate to."
      : `${allOf(running, "running member")} have all data.`;
  return html`<section class="panel convergence ${minority || problem || !live.ready ? "minority" : ""}">
    <header><h2>Convergence</h2><span class="mono soft" title="Digest of the replicated data, excluding sharded maps and entries with a TTL. Members with equal digests have seen the same updates.">
      ${live.digest.slice(0, 12)}</span></header>
    <p>${summary}</p>
    <${Status} data=${agreement} problem=${problem} />
    <div class="squares" aria-hidden="true">
      ${names.slice(0, 400).map(
        (name) => html`<i key=${name} title=${name} class=${holding.includes(name) && !minority?.missing.includes(name) ? "" : "lacking"} />`,
      )}
    </div>
    <svg class="history" viewBox="0 0 120 20" preserveAspectRatio="none" role="img"
      aria-label="Fraction of members with all data in the last ${history.length} polls">
      ${history.map((fraction, index) => {
        const height = Math.max(1, 20 * fraction);
        const x = 120 - 2 * (history.length - index);
        return html`<rect class=${fraction < 1 ? "lacking" : ""} x=${x} y=${20 - height} width="1.5" height=${height} />`;
      })}
    </svg>
  </section>`;
}

const MEMBER_EVENTS = {
  MemberJoined: ["alive", "joined"],
  MemberSuspected: ["suspect", "is suspected"],
  MemberRecovered: ["alive", "has recovered"],
  MemberFailed: ["failed", "has failed"],
  MemberLeft: ["left", "left"],
  MemberUpdated: ["alive", "changed its tags or address"],
  NameConflict: ["suspect", "has a name conflict with another process"],
};

/** Returns the icon, subject and description of an event. */
function describeEvent(event) {
  const [icon, description] = MEMBER_EVENTS[event.event] ?? ["", event.event];
  switch (event.kind) {
    case "member":
      return [icon, event.member.name, description];
    case "event":
      return ["broadcast", event.topic, `from ${event.origin}: ${event.payload}`];
    case "gap":
      return ["suspect", "this page", `was hidden or disconnected since ${event.since}, and has missed any events of that time`];
    case "lost":
      return ["suspect", event.origin, `sent ${pluralize(event.missed, "broadcast")} that could not be recovered`];
    case "lagged":
      return ["suspect", "this page", `fell behind and missed ${pluralize(event.missed, "event")}`];
    case "log":
      return [event.level === "INFO" ? "left" : "suspect", "log", event.message];
    default:
      return ["left", event.kind, JSON.stringify(event)];
  }
}

/** The kinds of rows that stand for missed events, any of which might have matched a filter. */
const MISSED_KINDS = ["gap", "lost", "lagged"];

export class Events extends Component {
  state = { filter: "", frozen: null };
  editor = new Editor(this);

  pause() {
    this.setState({ frozen: this.state.frozen ? null : this.props.events });
  }

  broadcast(event) {
    event.preventDefault();
    const topic = event.target.topic.value;
    const payload = event.target.payload.value;
    const body = JSON.stringify(payload ? { topic, payload } : { topic });
    const onSaved = () => discardIfUnchanged({ topic, payload });
    this.editor.run(() => this.editor.send({ method: "POST", path: "v1/broadcast", body, what: `broadcast to "${topic}"`, onSaved }));
  }

  render({ events }, { filter, frozen }, { session: { canWrite } }) {
    const shown = frozen ?? events;
    const newer = frozen ? events.filter((event) => event.number > (frozen[0]?.number ?? 0)).length : 0;
    const needle = filter.toLowerCase();
    const rows = shown
      .map((event) => [event, describeEvent(event)])
      .filter(([event, text]) => MISSED_KINDS.includes(event.kind) || text.join(" ").toLowerCase().includes(needle));
    return html`<section class="panel events" id="events">
      <header>
        <h2>Events</h2>
        <input type="search" placeholder="filter" aria-label="Filter events" value=${filter}
          onInput=${(event) => this.setState({ filter: event.target.value })} />
        <button id="pause" aria-pressed=${Boolean(frozen)} onClick=${() => this.pause()}>
          ${frozen ? `Resume${newer ? ` (${newer} new)` : ""}` : "Pause"}</button>
      </header>
      ${!rows.length && html`<p class="soft">${events.length ? "No event matches the filter." : "No events since this page was opened."}</p>`}
      ${rows.length > 0 && rows.length < shown.length && html`<p class="soft">The filter hides ${pluralize(shown.length - rows.length, "event")}.</p>`}
      ${shown.at(-1)?.number > 1 && html`<p class="soft">Only the latest ${shown.length} events are kept.</p>`}
      <ul class="rows scroll" tabindex="0" aria-label="Events, newest first">
        ${rows.map(
          ([event, [icon, subject, text]]) => html`<li key=${event.number}>
            <${StatusIcon} state=${icon} />
            <span><b>${subject}</b> <bdi>${text}</bdi></span>
            <time>${event.time}</time>
          </li>`,
        )}
      </ul>
      ${canWrite && html`<form class="line" onInput=${this.editor.onInput} onSubmit=${(event) => this.broadcast(event)}>
        <${Field} draft="topic" name="topic" required placeholder="topic" aria-label="Broadcast topic" />
        <${Field} draft="payload" name="payload" placeholder="message" aria-label="Broadcast message" />
        <button>Broadcast</button>
      </form>`}
      ${this.editor.state !== "idle" && this.editor.render()}
    </section>`;
  }
}
