// The login form, shown when the agent requires a token.

import { logIn } from "./agent.js";
import { Component, html } from "./page.js";

export class Login extends Component {
  state = { problem: "" };

  async submit(event) {
    event.preventDefault();
    try {
      // Chat programs and word processors add quotes and invisible characters, which no token has.
      await logIn(event.target.token.value.replace(/[^!-~]|["'`]/g, ""));
      this.setState({ problem: "" });
      this.props.onDone();
    } catch (problem) {
      this.setState({ problem: problem.message });
    }
  }

  render({ reason }, { problem }) {
    return html`<main class="login">
      <p class="brand"><img src="dashboard/icon.svg" alt="" width="28" height="28" /> coterie</p>
      <form onSubmit=${(event) => this.submit(event)}>
        <label for="token">This agent requires a token</label>
        <div class="line">
          <input id="token" name="token" type="password" required autofocus autocomplete="current-password" />
          <button>Log in</button>
        </div>
        <p class=${problem || reason ? "problem" : "soft"} role="alert">${problem || reason}</p>
        <p class="soft">An operator can create a token with <code>coterie token new</code>. This browser keeps it for 30 days, or until you log out.</p>
      </form>
    </main>`;
  }
}
