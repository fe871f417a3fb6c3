// The page header, whose headline shows the most urgent problem, and the notice of lost data.

import { StatusIcon, allOf, html, formatCommand, formatList, formatBytes, pluralize } from "./page.js";

const MAX_LISTED_LOSSES = 8;

/** Returns an icon and a one-sentence summary of the cluster's state. */
function headline({ members, name, phase, ready, reason, losses, shards, minority }, agreement, unreached, services, lost) {
  if (lost) return ["failed", `${name} is not responding: showing its last known state`];
  if (phase !== "running") return ["suspect", `${name} is leaving the cluster`];
  if (minority) return ["failed", `${name} is in a minority: it sees ${minority.present} of ${minority.expected} expected members`];
  // Other observers are scripts and shells, whose failure does not affect the cluster.
  const relevant = members.filter((member) => !member.observer || member.name === name);
  const namesIn = (state) => relevant.filter((member) => member.state === state).map((member) => member.name);
  const [alive, suspect, failed] = ["alive", "suspect", "failed"].map(namesIn);
  const unhealthy = services.filter(({ healthy }) => !healthy).map((service) => service.name);
  const serviceWarning = unhealthy.length ? `${formatList(unhealthy)} ${unhealthy.length === 1 ? "has" : "have"} no healthy instance` : "";
  if (failed.length) {
    return ["failed", `${formatList(failed)} ${failed.length === 1 ? "has" : "have"} failed${serviceWarning && `, and ${serviceWarning}`}`];
  }
  if (suspect.length) return ["suspect", `${formatList(suspect)} ${suspect.length === 1 ? "is" : "are"} not responding`];
  if (!ready) return ["suspect", `${name} is not ready: ${reason}`];
  if (losses.length) return ["failed", `${alive.length === 1 ? `${name} is` : `${allOf(alive.length, "member")} are`} alive, but data was lost`];
  if (shards?.unreachable) return ["failed", `${pluralize(shards.unreachable, "shard is", "shards are")} unreachable`];
  if (alive.length === 1) return [serviceWarning ? "suspect" : "alive", `${name} is the only member${serviceWarning && `, and ${serviceWarning}`}`];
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

export function Header({ live, agreement, unreached, services, lost, onKey, onLogOut }, { canWrite }) {
  const [icon, text] = headline(live, agreement, unreached, services, lost);
  const states = ["alive", "suspect", "failed", "left"].map((state) => [
    state,
    live.members.filter((member) => member.state === state).length,
  ]);
  return html`<header class="top">
    <p class="brand"><img src="dashboard/icon.svg" alt="" width="22" height="22" /> coterie</p>
    <h1 aria-live="polite"><${StatusIcon} state=${icon} /> ${text}</h1>
    <p class="facts">
      ${states.map(([state, n]) => (n > 0 || state === "alive") && html`<span><b>${n}</b> ${state}</span>`)}
      <span>quorum: <b>${live.quorum}</b></span>
      <span>data: <b>${formatBytes(live.bytes)}</b></span>
      <span>seen from <b>${live.name}</b> <span class="mono">${live.address}</span></span>
      ${!canWrite && html`<b>read-only</b>`}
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
  const command = formatCommand(application, ["force-leave", ...losses.slice(0, MAX_LISTED_LOSSES)]);
  return html`<section class="notice" role="alert">
    <h2>Data was lost with ${formatList(losses, MAX_LISTED_LOSSES)}</h2>
    <p>Restore a backup of this cluster if entries are missing. Only if these members are listed as alive
      or have stopped permanently, dismiss this report with <code>${command}</code></p>
  </section>`;
}
