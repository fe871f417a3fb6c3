// The HTTP client for the agent that served this page.

/** An error response from the agent. The status is 0 if the agent did not respond. */
export class Problem extends Error {
  constructor(status, detail) {
    super(detail);
    this.status = status;
  }
}

/** Builds the URL of a route. Names go in the query, because browsers resolve ".." in a path. */
export function buildUrl(path, query = {}) {
  const text = new URLSearchParams(query).toString();
  return text ? `${path}?${text}` : path;
}

/** Sends a request and returns the JSON object in the response. Throws `Problem` on failure. */
export async function request(method, path, { query, body, headers } = {}) {
  let response;
  try {
    response = await fetch(buildUrl(path, query), { method, body, headers });
  } catch {
    throw new Problem(0, "the agent is not responding");
  }
  const text = await response.text();
  const isJson = /json/.test(response.headers.get("Content-Type"));
  const content = text && isJson ? JSON.parse(text) : {};
  if (!response.ok) throw new Problem(response.status, content.detail ?? response.statusText);
  return content;
}

export const read = (path, query) => request("GET", path, { query });

/** Stores a token in the browser's login cookie. */
export const logIn = (token) =>
  request("POST", "v1/login", { headers: { Authorization: `Bearer ${token}` } });

/** Deletes the login cookie. */
export const logOut = () => request("DELETE", "v1/login");

/** Wraps `work` so that it never runs concurrently: calls made while it runs cause one more run.
 * A `Problem` is ignored, because the live stream reports the same failure. */
export function coalesced(work) {
  let running = false;
  let rerun = false;
  return async () => {
    rerun = running;
    if (running || document.hidden) return;
    running = true;
    try {
      do {
        rerun = false;
        await work();
      } while (rerun);
    } catch (problem) {
      if (!(problem instanceof Problem)) throw problem;
    } finally {
      running = false;
    }
  };
}

const STREAM_TIMEOUT_MS = 5000; // The agent sends a message every second.
const PROBE_TIMEOUT_MS = 2000; // Applies to the request that diagnoses a failed stream.
const RECONNECT_DELAY_MS = 1000;

/** The agent's event stream. It is open only while the page is visible, because all tabs of a
 * browser share a small number of connections. */
export class LiveStream {
  /** Calls `onMessage` with each event, and `onProblem` with the reason when the stream fails. */
  constructor(onMessage, onProblem) {
    this.onMessage = onMessage;
    this.onProblem = onProblem;
    document.addEventListener("visibilitychange", () => this.start());
    this.start();
  }

  start() {
    this.stop();
    if (document.hidden) return;
    this.source = new EventSource("v1/dashboard/live");
    this.source.onmessage = (event) => {
      this.resetTimeout();
      this.onMessage(JSON.parse(event.data));
    };
    this.source.onerror = () => this.fail();
    this.resetTimeout();
  }

  stop() {
    clearTimeout(this.timer);
    this.source?.close();
  }

  resetTimeout() {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.fail(), STREAM_TIMEOUT_MS);
  }

  /** Handles a stream failure. `EventSource` hides the cause, so a separate request determines it. */
  async fail() {
    this.stop();
    try {
      await Promise.race([
        read("v1/dashboard/suspicions"),
        new Promise((_, reject) => setTimeout(reject, PROBE_TIMEOUT_MS, new Problem(0, "the agent is not responding"))),
      ]);
    } catch (problem) {
      this.onProblem(problem);
      // Do not reconnect until the user enters another token.
      if (problem.status === 401 || problem.status === 403) return;
    }
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.start(), RECONNECT_DELAY_MS);
  }
}
