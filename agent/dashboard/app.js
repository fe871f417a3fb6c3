// The root component. It holds the state received from the agent and passes it to the panels.

import { Convergence, Events } from "./activity.js";
import { LiveStream, agentEvents, followLogins, logOut, read } from "./agent.js";
import { Caches } from "./caches.js";
import { Coordination, PresenceDialog, keepSilentLimits } from "./coordination.js";
import { Data, select } from "./data.js";
import { DiagnosticsDialog } from "./diagnostics.js";
import { drafts } from "./drafts.js";
import { Confirmation, guardRepeatedPresses, retry, unanswered } from "./editing.js";
import { formatTime, formatValue, parseExactly } from "./formats.js";
import { Header, LossNotice } from "./header.js";
import { Poller } from "./loading.js";
import { Login } from "./login.js";
import { MemberDialog, Members, Suspicions } from "./members.js";
import { Component, Loading, html, focusFirstRow, keepFocus, render } from "./page.js";
import { ServiceDialog, Services } from "./services.js";
import { ShardHealth } from "./sharded.js";
import { Help, handleShortcut } from "./shortcuts.js";

const MAX_EVENTS = 500;
const HISTORY_LENGTH = 60; // The number of polls in the convergence chart.
const POLL_INTERVAL_MS = 5000; // For data that the agent must fetch from other members.

/** The routes that the panels show. The state has the `data` and the `problem` of each under the same name. */
const POLLED = {
  suspicions: "v1/dashboard/suspicions", reachability: "v1/reachability", agreement: "v1/dashboard/agreement",
  services: "v1/dashboard/services", coordination: "v1/dashboard/coordination", caches: "v1/caches",
};

const INITIAL_STATE = {
  live: null, stream: "connecting", login: null, dialog: "", member: "", service: "", topic: null, question: null, notice: "",
  history: [], events: [], ...Object.fromEntries(Object.keys(POLLED).map((name) => [name, { data: null, problem: "" }])),
};

class App extends Component {
  /** `stream` is "connecting", "open" or "lost". `unknown` has the edits whose outcome is unknown, and outlasts a login. */
  state = { ...INITIAL_STATE, unknown: [] };
  number = 0;
  /** When the latest message arrived, which is the beginning of any gap in the events. */
  heardAt = document.hidden ? new Date() : null;
  /** The key of the latest shortcut, whose repetitions must neither act nor be typed. */
  shortcutKey = null;
  pollers = Object.fromEntries(Object.entries(POLLED).map(([name, path]) =>
    [name, new Poller(() => read(path), (update) => this.onPolled(name, update), POLL_INTERVAL_MS)]));

  /** What the user may do, and how the agent is doing. It is changed in place, because a component
   * that renders by itself keeps the context with which it was created. */
  session = {};

  /** Tells all components what the user may do, so that they offer no action that would be rejected. */
  getChildContext() {
    const { live, stream, unknown } = this.state;
    const { scope, token } = live ?? {};
    const canWrite = scope === "write" || scope === "admin";
    const readOnlyReason = canWrite ? "" : token ? `the token ${token} may only read` : "this address needs `http_tokens` for writes";
    Object.assign(this.session, { canWrite, readOnlyReason, isAdmin: scope === "admin", isLost: stream === "lost", unknown });
    const onUnknown = (sent) => this.setState(({ unknown }) => ({ unknown: [...unknown, sent] }));
    return { session: this.session, confirm: this.confirm, notify: this.notify, retry: (sent) => this.retry(sent), onUnknown };
  }

  notify = (notice) => this.setState({ notice });

  forget(sent, notice = "") {
    this.setState(({ unknown }) => ({ unknown: unknown.filter((each) => each !== sent), notice }));
  }

  async retry(sent) {
    this.notify("Retrying…");
    const outcome = await retry(sent);
    if (outcome) this.forget(sent, outcome);
    else this.notify("The retry has not succeeded either.");
  }

  /** Asks before a destructive `action`, and returns the answer. See `Confirmation`. */
  confirm = (action, what, alternative) => new Promise((resolve) => {
    const onAnswer = (answer) => this.setState({ question: null }, () => resolve(answer));
    this.setState({ question: { action, what, alternative, onAnswer } });
  });

  /** Closes the stream, forgets all that the agent has sent, and shows the login form. */
  endLogin(reason = "") {
    this.live.stop();
    for (const poller of Object.values(this.pollers)) poller.stop();
    this.state.question?.onAnswer(false);
    this.number = 0;
    this.setState({ ...INITIAL_STATE, login: reason });
  }

  /** Ends the login on purpose, so the next user must not find what was typed. */
  onLoggedOut() {
    drafts.clear();
    this.setState({ unknown: [] });
    this.endLogin();
  }

  componentDidMount() {
    this.live = new LiveStream((text) => this.onMessage(text), (problem) => this.onStreamEnd(problem));
    followLogins((hasToken) => (hasToken ? this.live.start() : this.onLoggedOut()));
    agentEvents.addEventListener("refused", ({ detail: { fields } }) => {
      const reason = this.state.live ? "Your login has ended. What you have typed is kept." : "";
      if (this.state.login === null) this.endLogin(fields.token_file ? `Enter the token in ${fields.token_file}` : reason);
    });
    // Only this page has the keys with which Retry applies an edit once.
    window.addEventListener("beforeunload", (event) => (this.state.unknown.length || unanswered.size) && event.preventDefault());
    document.addEventListener("keydown", (event) => {
      if (event.repeat && event.key === this.shortcutKey) return event.preventDefault();
      this.shortcutKey = null;
      const field = event.target.closest("input, textarea, select");
      const isFilter = field?.type === "search";
      // The browser clears a non-empty search field on Escape, so keep the focus in that case.
      if (event.key === "Escape" && !(isFilter && field.value)) field?.blur();
      if (event.key === "ArrowDown" && isFilter && focusFirstRow(field)) event.preventDefault();
      const typing = field || event.target.closest("dialog");
      if (typing || event.ctrlKey || event.metaKey || event.altKey) return;
      if (!this.handleShortcut(event.key)) return;
      this.shortcutKey = event.key;
      event.preventDefault();
    });
  }

  handleShortcut = (key) => handleShortcut(key, (dialog) => this.setState({ dialog }));

  onMessage(text) {
    const event = JSON.parse(text);
    const { live, stream } = this.state;
    if (event.kind === "state") {
      if (!live) for (const poller of Object.values(this.pollers)) poller.start();
      else if (stream !== "open") agentEvents.dispatchEvent(new Event("reload"));
      else if (live.version !== event.version || live.ready !== event.ready) this.reload("agreement", "services");
      if (stream !== "open" && this.heardAt) this.addEvent({ kind: "gap", since: formatTime(this.heardAt) });
      document.title = `${event.name} · coterie`;
      this.setState({ live: event, stream: "open", login: null });
    } else if (event.kind !== "same") {
      this.addEvent(event.kind === "event" ? { ...event, payload: formatValue(parseExactly(text).payload) } : event);
      if (event.kind === "member") this.reload("suspicions", "reachability", "services", "coordination");
    }
    this.heardAt = new Date();
  }

  reload(...names) {
    for (const name of names) this.pollers[name].loadSoon();
  }

  addEvent(event) {
    const entry = { ...event, number: ++this.number, time: formatTime(new Date()) };
    this.setState(({ events }) => ({ events: [entry, ...events].slice(0, MAX_EVENTS) }));
  }

  onStreamEnd(problem) {
    if (problem?.status === 403) this.endLogin(problem.message);
    else if (problem?.status !== 401) this.setState(({ stream }) => ({ stream: problem || stream === "lost" ? "lost" : "connecting" }));
  }

  onPolled(name, update) {
    this.setState(({ [name]: previous, history, live }) => {
      const { data } = update;
      if (data && name === "coordination") update = { ...update, data: keepSilentLimits(data, previous.data) };
      if (data && name === "agreement") {
        const fraction = data.holding.length / (data.holding.length + data.lacking.length);
        const present = live?.minority ? live.minority.present / live.minority.expected : 1;
        history = [...history, Math.min(fraction, present)].slice(-HISTORY_LENGTH);
      }
      return { [name]: { ...previous, ...update }, history };
    });
  }

  renderBanners({ stream, notice, unknown }) {
    return html`<div class="banners">
      ${stream === "lost" && html`<p class="offline" role="alert">The agent is not responding, so this page is out of date. Reconnecting…</p>`}
      ${stream === "connecting" && html`<p class="banner" role="status">Updating…</p>`}
      ${unknown.map((sent) => html`<p class="banner unknown" role="alert" key=${sent.headers["Idempotency-Key"]}>The outcome is unknown: ${sent.what}.
        ${" "}<button onClick=${() => this.retry(sent)}>Retry</button> <button class="link" onClick=${() => this.forget(sent)}>Dismiss</button></p>`)}
      ${notice && html`<p class="banner outcome" role="alert">${notice} <button class="link" data-row onClick=${() => this.notify("")}>Dismiss</button></p>`}
    </div>`;
  }

  render(_, { live, stream, login, dialog, member, service, topic, question, history, events, ...polled }) {
    const lost = stream === "lost";
    if (login !== null) return html`<${Login} reason=${login} onDone=${() => this.live.start()} />`;
    if (!live) return html`<main class="login">${lost ? html`<p class="soft">The agent is not responding.</p>` : html`<${Loading} />`}</main>`;
    const onOpen = (name) => this.setState({ member: name });
    const onClose = () => this.setState({ member: "", service: "", topic: null, dialog: "" });
    const selected = live.members.find((each) => each.name === member);
    // The headline must not rely on a result that could not be renewed.
    const current = (name) => (polled[name].problem ? null : polled[name].data);
    const unreached = current("reachability")?.unreached ?? [];
    return html`<div class="page ${stream === "open" ? "" : "lost"}">
      ${this.renderBanners(this.state)}
      <${Header} live=${live} agreement=${current("agreement")} unreached=${unreached} services=${current("services")?.services ?? []} lost=${lost}
        onKey=${this.handleShortcut} onLogOut=${() => (logOut(), this.onLoggedOut())} />
      <${LossNotice} losses=${live.losses} application=${live.application} />
      <main>
        <${Members} live=${live} unreached=${unreached} problem=${!lost && polled.reachability.problem} onOpen=${onOpen} />
        <div class="column">
          <${Convergence} live=${live} ...${polled.agreement} history=${history} />
          ${live.shards && html`<${ShardHealth} ...${live.shards} />`}
          <${Suspicions} ...${polled.suspicions} onOpen=${onOpen} />
        </div>
        <${Events} events=${events} />
        <${Services} ...${polled.services} onOpen=${(name) => this.setState({ service: name })} />
        <${Coordination} ...${polled.coordination} onOpen=${(name) => this.setState({ topic: name })} onSelect=${select} />
        <${Caches} ...${polled.caches} />
        <${Data} live=${live} />
      </main>
      ${selected && html`<${MemberDialog} key=${selected.name} member=${selected} hasLostData=${live.losses.includes(selected.name)} onClose=${onClose} />`}
      ${service && html`<${ServiceDialog} key=${service} name=${service} onClose=${onClose} />`}
      ${topic !== null && html`<${PresenceDialog} key=${topic} topic=${topic} onClose=${onClose} />`}
      ${dialog === "diagnostics" && html`<${DiagnosticsDialog} application=${live.application} onClose=${onClose} />`}
      ${dialog === "help" && html`<${Help} onClose=${onClose} />`}
      ${question && html`<${Confirmation} ...${question} />`}
    </div>`;
  }
}

guardRepeatedPresses();
keepFocus();
document.querySelector("#placeholder").remove();
render(html`<${App} />`, document.body);
