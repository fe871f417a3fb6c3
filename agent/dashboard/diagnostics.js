// The diagnostics dialog.

import { read } from "./agent.js";
import { formatAgentCommand } from "./formats.js";
import { Loader } from "./loading.js";
import { Dialog, StatusIcon, html } from "./page.js";

const TIMEOUT_MS = 60_000;

/** Matches the start of a suggested command that contacts a member. */
const CLIENT_COMMAND = /(?<=`|run )coterie(?= (?!agent|config|keygen|token|audit|help)[a-z])/g;

/** Shows the findings of the agent's self-checks, like `coterie doctor`. */
export class DiagnosticsDialog extends Loader {
  constructor(props) {
    super(props);
    this.poller.delay = null; // The checks query every member.
  }

  fetch() {
    return read("v1/doctor", {}, TIMEOUT_MS);
  }

  render({ application, onClose }, { data }) {
    const { findings, notes } = data ?? {};
    const withApplication = (text) => text.replace(CLIENT_COMMAND, () => formatAgentCommand(application, []));
    const list = (items, kind) => html`<ul class="plain ${kind}">${items.map(({ check, what, remedy }) => html`<li>
      <p>${kind === "findings" && html`<${StatusIcon} state="suspect" /> `}<b>${check}</b>: ${withApplication(what)}</p>
      ${remedy && html`<p class="soft">Try: ${withApplication(remedy)}</p>`}
    </li>`)}</ul>`;
    return html`<${Dialog} title="Diagnostics" onClose=${onClose}>
      ${this.renderStatus()}
      ${findings?.length === 0 && html`<p><${StatusIcon} state="alive" /> No problems found.</p>`}
      ${findings && list(findings, "findings")}
      ${notes?.length > 0 && html`<h3>Notes</h3>${list(notes, "notes")}`}
    <//>`;
  }
}
