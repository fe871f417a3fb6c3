// The diagnostics dialog.

import { read } from "./agent.js";
import { Loader } from "./loading.js";
import { Dialog, StatusIcon, formatCommand, html } from "./page.js";

const TIMEOUT_MS = 60_000;

/** Matches the start of a suggested command that contacts a member. */
const CLIENT_COMMAND = /(?<=`|run )coterie(?= (?!agent|config|keygen|token|audit|help)[a-z])/g;

/** Shows the findings of the agent's self-checks, like `coterie doctor`. */
export class DiagnosticsDialog extends Loader {
  loadsOnce = true; // The checks query every member.

  fetch() {
    return read("v1/doctor", {}, TIMEOUT_MS);
  }

  render({ application, onClose }, { data }) {
    const { findings, notes } = data ?? {};
    const options = application || location.host === "127.0.0.1:7848" ? [] : ["--agent", location.origin];
    const withApplication = (text) => text.replace(CLIENT_COMMAND, () => formatCommand(application, options));
    return html`<${Dialog} title="Diagnostics" onClose=${onClose}>
      ${this.renderStatus()}
      ${findings?.length === 0 && html`<p><${StatusIcon} state="alive" /> No problems found.</p>`}
      <ul class="plain">
        ${findings?.concat(notes).map(({ check, what, remedy }) => html`<li>
          <p><b>${check}</b>: ${withApplication(what)}</p>${remedy && html`<p class="soft">Try: ${withApplication(remedy)}</p>`}
        </li>`)}
      </ul>
    <//>`;
  }
}
