// The root component. It holds the state received from the agent and passes it to the panels.

import { Convergence, Events } from "./activity.js";
import { LiveStream, coalesced, followLogins, logOut, read, request } from "./agent.js";
import { Caches } from "./caches.js";
import { DiagnosticsDialog } from "./diagnostics.js";
import { Coordination, PresenceDialog } from "./coordination.js";
import { Data } from "./data.js";
import { Confirmation, guardDoubleClicks } from "./editing.js";
import { Header, LossNotice } from "./header.js";
import { Help, handleShortcut } from "./shortcuts.js";
import { Login } from "./login.js";
import { MemberDialog, Members, Suspicions } from "./members.js";
import { Component, Loading, html, focusFirstRow, keepFocus, render } from "./page.js";
import { ServiceDialog, Services } from "./services.js";
import { ShardHealth } from "./sharded.js";

const MAX_EVENTS = 500;
const HISTORY_LENGTH = 60; // The number of polls in the convergence chart.
const POLL_INTERVAL_MS = 5000; // For data that the agent must fetch from other members.

const INITIAL_STATE = {
  live: null, lost: false, login: null, dialog: "", member: "", service: "", topic: null, question: null, notice: "",
  agreement: null, history: [], cases: null, unreached: [], events: [], services: [], caches: [],
  coordination: { presence: [], leaders: [], limits: [] },
};

class App extends Component {
  state = INITIAL_STATE;
  number = 0;

  /** Tells all components what the user may do, so that they offer no action that would be rejected. */
  getChildContext() {
    const scope = this.state.live?.scope;
    return { canWrite: scope === "write" || scope === "admin", isAdmin: scope === "admin", isLost: this.state.lost, confirm: this.confirm, notify: this.notify };
  }

  notify = (notice) => this.setState({ notice });

  /** Asks before a destructive `action`, and returns the answer. See `Confirmation`. */
  confirm = (action, what) => new Promise((resolve) => {
    const onAnswer = (answer) => this.setState({ question: null }, () => resolve(answer));
    this.setState({ question: { action, what, onAnswer } });
  });

  /** Closes the stream, forgets all that the agent has sent, and shows the login form. */
  endLogin(reason = "") {
    this.live.stop();
    this.setState({ ...INITIAL_STATE, login: reason });
  }

  componentDidMount() {
    this.live = new LiveStream((event) => this.onEvent(event), (problem) => this.onProblem(problem));
    followLogins((hasToken) => (hasToken ? this.live.start() : this.endLogin()));
    setInterval(() => this.state.live && !this.state.lost && this.pollAll(), POLL_INTERVAL_MS);
    document.addEventListener("keydown", (event) => {
      const field = event.target.closest("input, textarea, select");
      const isFilter = field?.type === "search";
      // The browser clears a non-empty search field on Escape, so keep the focus in that case.
      if (event.key === "Escape" && !(isFilter && field.value)) field?.blur();
      if (event.key === "ArrowDown" && isFilter && focusFirstRow(field)) event.preventDefault();
      const typing = field || event.target.closest("dialog");
      if (typing || event.ctrlKey || event.metaKey || event.altKey) return;
      if (this.handleShortcut(event.key)) event.preventDefault();
    });
  }

  handleShortcut = (key) => handleShortcut(key, (dialog) => this.setState({ dialog }));

  onEvent(event) {
    if (event.kind === "same") return;
    if (event.kind === "state") {
      const previous = this.state.live;
      if (!previous || this.state.lost) this.pollAll();
      else if (previous.version !== event.version) this.pollData();
      document.title = `${event.name} · coterie`;
      this.setState({ live: event, lost: false, login: null });
      return;
    }
    const entry = { ...event, number: ++this.number, time: new Date().toLocaleTimeString("en-GB") };
    this.setState(({ events }) => ({ events: [entry, ...events].slice(0, MAX_EVENTS) }));
    if (event.kind === "member") this.pollMembers();
  }

  onProblem(problem) {
    if (problem.status === 401) this.endLogin(problem.tokenFile ? `Enter the token in ${problem.tokenFile}` : "");
    else if (problem.status === 403) this.endLogin(problem.message);
    else this.setState({ lost: true });
  }

  pollAll() {
    for (const poll of [this.pollMembers, this.pollData, this.pollCoordination, this.pollCaches]) poll();
  }

  /** Fetches suspicions and reachability, for which the agent queries the other members. */
  pollMembers = coalesced(async () => {
    const { cases } = await read("v1/dashboard/suspicions");
    this.setState({ cases });
    // This request takes a second if a member is unresponsive.
    const { unreached } = await read("v1/reachability");
    this.setState({ unreached });
  });

  /** Fetches the state that depends on the data: convergence and the list of services. */
  pollData = coalesced(async () => {
    const [agreement, { services }] = await Promise.all([read("v1/dashboard/agreement"), read("v1/services")]);
    const running = agreement.holding.length + agreement.lacking.length;
    this.setState(({ history, live }) => {
      const minority = live?.minority;
      const fraction = Math.min(agreement.holding.length / running, minority ? minority.present / minority.expected : 1);
      return { agreement, services, history: [...history, fraction].slice(-HISTORY_LENGTH) };
    });
  });

  /** Fetches presence, leaders and rate limits. */
  pollCoordination = coalesced(async () => this.setState({ coordination: await read("v1/dashboard/coordination") }));

  /** Fetches the statistics of the caches. Reads change them without changing the data. */
  pollCaches = coalesced(async () => this.setState({ caches: (await read("v1/caches")).caches }));

  render(_, { live, lost, login, dialog, member, service, topic, question, notice, agreement, coordination, history, cases, unreached, events, services, caches }) {
    if (login !== null) return html`<${Login} reason=${login} onDone=${() => this.live.start()} />`;
    if (!live) return html`<main class="login">${lost ? html`<p class="soft">The agent is not responding.</p>` : html`<${Loading} />`}</main>`;
    const onOpen = (name) => this.setState({ member: name });
    const onClose = () => this.setState({ member: "", service: "", topic: null, dialog: "" });
    const selected = live.members.find((each) => each.name === member);
    return html`<div class="page ${lost ? "lost" : ""}">
      ${lost && html`<p class="offline" role="alert">The agent is not responding, so this page is out of date. Reconnecting…</p>`}
      ${notice && html`<p class="offline" role="alert">${notice} <button class="link" onClick=${() => this.notify("")}>Dismiss</button></p>`}
      <${Header} live=${live} agreement=${agreement} unreached=${unreached} services=${services} lost=${lost}
        onKey=${this.handleShortcut} onLogOut=${() => (logOut(), this.endLogin())} />
      <${LossNotice} losses=${live.losses} application=${live.application} />
      <main>
        <${Members} live=${live} unreached=${unreached} onOpen=${onOpen} />
        <div class="column">
          <${Convergence} live=${live} agreement=${agreement} history=${history} />
          ${live.shards && html`<${ShardHealth} ...${live.shards} />`}
          <${Suspicions} cases=${cases} onOpen=${onOpen} />
        </div>
        <${Events} events=${events} />
        <${Services} services=${services} onOpen=${(name) => this.setState({ service: name })} />
        <${Coordination} ...${coordination} onOpen=${(name) => this.setState({ topic: name })} />
        <${Caches} caches=${caches} />
        <${Data} live=${live} />
      </main>
      ${selected && html`<${MemberDialog} key=${selected.id} member=${selected} onClose=${onClose} />`}
      ${service && html`<${ServiceDialog} key=${service} name=${service} onClose=${onClose} />`}
      ${topic !== null && html`<${PresenceDialog} key=${topic} topic=${topic} onClose=${onClose} />`}
      ${dialog === "diagnostics" && html`<${DiagnosticsDialog} application=${live.application} onClose=${onClose} />`}
      ${dialog === "help" && html`<${Help} onClose=${onClose} />`}
      ${question && html`<${Confirmation} ...${question} />`}
    </div>`;
  }
}

// Scripts cannot delete the cookie in which the dashboard of 0.13.0 stores its token. If the request
// fails, the next load tries again.
request("DELETE", "v1/login").catch(() => {});
guardDoubleClicks();
keepFocus();
document.querySelector("#placeholder").remove();
render(html`<${App} />`, document.body);
