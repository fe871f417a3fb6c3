// The diagnostics dialog.

import { read } from "./agent.js";
import { Component, Dialog, StatusIcon, formatCommand, html } from "./page.js";

/** Matches the start of a suggested command that contacts a member. */
const CLIENT_COMMAND = /(?<=`|run )coterie(?= (?!agent|config|keygen|token|audit|help)[a-z])/g;

/** Shows the findings of the agent's self-checks, like `coterie doctor`. */
export class DiagnosticsDialog extends Component {
  state = { findings: null, notes: [], problem: "" };

  async componentDidMount() {
    try {
      this.setState(await read("v1/doctor"));
    } catch (problem) {
      this.setState({ problem: problem.message });
    }
  }

  render({ application, onClose }, { findings, notes, problem }) {
    const withApplication = (text) => text.replace(CLIENT_COMMAND, () => formatCommand(application, []));
    return html`<${Dialog} title="Diagnostics" onClose=${onClose}>
      ${problem && html`<p class="problem" role="alert">${problem}</p>`}
      ${!findings && !problem && html`<p class="soft">Querying members and checking the clock, disk and timers…</p>`}
      ${findings?.length === 0 && html`<p><${StatusIcon} state="alive" /> No problems found.</p>`}
      <ul class="plain">
        ${findings?.concat(notes).map(({ check, what, remedy }) => html`<li>
          <p><b>${check}</b>: ${withApplication(what)}</p>${remedy && html`<p class="soft">Try: ${withApplication(remedy)}</p>`}
        </li>`)}
      </ul>
    <//>`;
  }
}
