// Keeps the content of a pane or a dialog current for as long as it is open.

import { agentEvents } from "./agent.js";
import { Component, Status, html } from "./page.js";

/** Calls `fetch` again and again, and passes each result or problem to `onUpdate`.
 * It polls, because no event announces that an entry has expired or that the agent has returned. */
export class Poller {
  /** Identifies the latest request. Only its response is shown. */
  latest = null;

  /** `delay` is the time between a response and the next request, or null to stop after a success. */
  constructor(fetch, onUpdate, delay) {
    Object.assign(this, { fetch, onUpdate, delay });
  }

  start() {
    this.isRunning = true;
    agentEvents.addEventListener("reload", this.load);
    this.load();
  }

  stop() {
    this.isRunning = false;
    agentEvents.removeEventListener("reload", this.load);
    this.cancel();
  }

  cancel() {
    clearTimeout(this.timer);
    this.latest = null;
  }

  /** Discards any request in flight, and loads after `delay`. A hidden page waits for `reload`. */
  loadAfter(delay) {
    this.cancel();
    this.timer = setTimeout(() => document.hidden || this.load(), delay);
  }

  /** Loads as soon as the request in flight has ended, so that frequent changes cannot starve it. */
  loadSoon() {
    if (this.latest) this.latest.isOutdated = true;
    else this.load();
  }

  load = async () => {
    if (!this.isRunning) return;
    this.cancel();
    const request = { isOutdated: false };
    this.latest = request;
    const update = await this.fetch().then((data) => ({ data, problem: "" }), (problem) => ({ problem: problem.message }));
    if (request !== this.latest) return;
    this.latest = null;
    this.onUpdate(update);
    if (update.problem || this.delay !== null) this.loadAfter(request.isOutdated ? 0 : this.delay ?? RELOAD_DELAY_MS);
  };
}

const RELOAD_DELAY_MS = 1000;

/** The base class of a component that shows the result of its method `fetch`, in `state.data`. */
export class Loader extends Component {
  state = { data: null, problem: "", isLoading: true };
  poller = new Poller(() => this.fetch(), (update) => this.setState({ ...update, isLoading: false }), RELOAD_DELAY_MS);

  componentDidMount() {
    this.poller.start();
  }

  componentWillUnmount() {
    this.isClosed = true;
    this.poller.stop();
  }

  renderStatus() {
    const { data, problem } = this.state;
    return html`<${Status} data=${data} problem=${problem || (this.context.session.isLost && "the agent is not responding")} />`;
  }
}
