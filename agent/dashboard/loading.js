// Keeps the content of a pane or a dialog current for as long as it is open.

import { Component, Loading, html } from "./page.js";

const RELOAD_DELAY_MS = 1000;
const IDLE_FACTOR = 4; // After a slow request, the agent gets this many times as long for other work.

/** The base class of a component that shows the result of its method `fetch`, in `state.data`.
 * It polls, because no event announces that an entry has expired or that the agent has returned. */
export class Loader extends Component {
  state = { data: null, problem: "", isLoading: true };
  /** Identifies the latest request. Only its response is shown. */
  latest = null;

  componentDidMount() {
    this.load();
  }

  componentWillUnmount() {
    this.isClosed = true;
    this.cancel();
  }

  cancel() {
    clearTimeout(this.timer);
    this.latest = null;
  }

  /** Discards any request in flight, and loads after `delay`. */
  loadAfter(delay) {
    this.cancel();
    this.timer = setTimeout(() => (document.hidden ? this.loadAfter(RELOAD_DELAY_MS) : this.load()), delay);
  }

  async load() {
    if (this.isClosed) return;
    this.cancel();
    const request = { started: performance.now() };
    this.latest = request;
    const update = await this.fetch().then((data) => ({ data, problem: "" }), (problem) => ({ problem: problem.message }));
    if (request !== this.latest) return;
    this.setState({ ...update, isLoading: false });
    const took = update.problem ? 0 : performance.now() - request.started;
    if (update.problem || !this.loadsOnce) this.loadAfter(Math.max(RELOAD_DELAY_MS, IDLE_FACTOR * took));
  }

  /** Renders why the content is missing or out of date, if it is. */
  renderStatus() {
    const { data, problem } = this.state;
    const reason = problem || (this.context.isLost && "the agent is not responding");
    if (!reason) return data === null && html`<${Loading} />`;
    return html`<p class="problem" role="alert">${data === null ? "Cannot load" : "Out of date"}: ${reason}</p>`;
  }
}
