// The diagnostics dialog.

import { read } from "./agent.js";
import { Component, Dialog, StatusIcon, html } from "./page.js";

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

  render({ onClose }, { findings, notes, problem }) {
    return html`<${Dialog} title="Diagnostics" onClose=${onClose}>
      ${problem && html`<p class="problem" role="alert">${problem}</p>`}
      ${!findings && !problem && html`<p class="soft">Querying members and checking the clock, disk and timers…</p>`}
      ${findings?.length === 0 && html`<p><${StatusIcon} state="alive" /> No problems found.</p>`}
      <ul class="plain">
        ${findings?.concat(notes).map(({ check, what, remedy }) => html`<li>
          <p><b>${check}</b>: ${what}</p>${remedy && html`<p class="soft">Try: ${remedy}</p>`}
        </li>`)}
      </ul>
    <//>`;
  }
}
