// The page header, whose headline shows the most urgent problem, and the notice of lost data.

import { allOf, formatBytes, formatAgentCommand, formatList, pluralize } from "./formats.js";
import { StatusIcon, html } from "./page.js";
import { statusOf } from "./services.js";

const MAX_LISTED_LOSSES = 8;

/** Returns the most urgent problem of the services as part of a sentence, or "". */
function describeServices(services) {
  for (const [status, one, many] of [
    ["critical", "has no healthy instance", "have no healthy instance"],
    ["maintenance", "is in maintenance", "are in maintenance"],
  ]) {
    const names = services.filter((service) => statusOf(service) === status).map((service) => service.name);
    if (names.length) return `${formatList(names)} ${names.length === 1 ? one : many}`;
  }
  return "";
}

/** Returns an icon and a one-sentence summary of the cluster's state. */
function headline({ members, name, phase, ready, reason, losses, shards, minority }, agreement, unreached, services, lost) {
  if (lost) return ["failed", `${name} is not responding: showing its last known state`];
  if (phase !== "running") return ["suspect", `${name} is leaving the cluster`];
  if (minority) return ["failed", `${name} is in a minority: it sees ${minority.present} of ${minority.expected} expected members`];
  // Observers are scripts and shells, whose failure does not affect the cluster.
  const namesIn = (state) => members.filter((member) => !member.observer && member.state === state).map((member) => member.name);
  const [alive, suspect, failed] = ["alive", "suspect", "failed"].map(namesIn);
  const serviceWarning = describeServices(services);
  if (failed.length) {
    return ["failed", `${formatList(failed)} ${failed.length === 1 ? "has" : "have"} failed${serviceWarning && `, and ${serviceWarning}`}`];
  }
  if (suspect.length) return ["suspect", `${formatList(suspect)} ${suspect.length === 1 ? "is" : "are"} not responding`];
  if (!ready) return ["suspect", `${name} is not ready: ${reason}`];
  if (!alive.length) return ["suspect", `${name} is an observer, and has found no member`];
  if (losses.length) return ["failed", `${alive.length === 1 ? `${alive[0]} is` : `${allOf(alive.length, "member")} are`} alive, but data was lost`];
  if (shards?.unreachable) return ["failed", `${pluralize(shards.unreachable, "shard is", "shards are")} unreachable`];
  if (alive.length === 1) return [serviceWarning ? "suspect" : "alive", `${alive[0]} is the only member${serviceWarning && `, and ${serviceWarning}`}`];
  if (unreached.length) {
    const [{ from, to }, ...more] = unreached;
    const linkWarning = more.length ? `${unreached.length} links are down` : `${from} cannot reach ${to}`;
    return ["suspect", `${allOf(alive.length, "member")} are alive, but ${linkWarning}`];
  }
  if (serviceWarning) return ["suspect", `${allOf(alive.length, "member")} are alive, but ${serviceWarning}`];
  if (shards?.problems.length) return ["suspect", `${allOf(alive.length, "member")} are alive, but some shards are under-replicated`];
  if (!agreement) return ["alive", `${allOf(alive.length, "member")} are alive`];
  const { lacking } = agreement;
  if (lacking.length) return ["suspect", `${allOf(alive.length, "member")} are alive, ${lacking.length} still catching up`];
  return ["alive", `${allOf(alive.length, "member")} are alive and have all data`];
}

export function Header({ live, agreement, unreached, services, lost, onKey, onLogOut }, { session: { readOnlyReason } }) {
  const [icon, text] = headline(live, agreement, unreached, services, lost);
  const states = ["alive", "suspect", "failed", "left"].map((state) => [
    state,
    live.members.filter((member) => !member.observer && member.state === state).length,
  ]);
  const observers = live.members.filter((member) => member.observer && member.state === "alive").length;
  return html`<header class="top">
    <p class="brand"><img src="dashboard/icon.svg" alt="" width="22" height="22" /> coterie</p>
    <h1 aria-live="polite"><${StatusIcon} state=${icon} /> ${text}</h1>
    <p class="facts">
      ${states.map(([state, n]) => (n > 0 || state === "alive") && html`<span><b>${n}</b> ${state}</span>`)}
      ${observers > 0 && html`<span><b>${observers}</b> ${observers === 1 ? "observer" : "observers"}</span>`}
      <span>quorum: <b>${live.quorum}</b></span>
      <span>data: <b>${formatBytes(live.bytes)}</b></span>
      <span>seen from <b>${live.name}</b> <span class="mono">${live.address}</span></span>
      ${readOnlyReason && html`<span><b>read-only</b>: ${readOnlyReason}</span>`}
      <span class="buttons">
        <button onClick=${() => onKey("c")}>Diagnostics</button>
        ${live.token && html`<button class="quiet" onClick=${onLogOut}>Log out (${live.token})</button>`}
        <button class="quiet" onClick=${() => onKey("?")}>Shortcuts <kbd>?</kbd></button>
      </span>
    </p>
  </header>`;
}

/** Names the members with which data was lost, and gives the remedy. */
export function LossNotice({ losses, application }) {
  if (!losses.length) return null;
  const command = formatAgentCommand(application, ["force-leave", ...losses.slice(0, MAX_LISTED_LOSSES)]);
  return html`<section class="notice" role="alert">
    <h2>Data was lost with ${formatList(losses, MAX_LISTED_LOSSES)}</h2>
    <p>Restore a backup of this cluster if entries are missing. Only if these members are listed as alive
      or have stopped permanently, dismiss this report with <code>${command}</code></p>
  </section>`;
}
