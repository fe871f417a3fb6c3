// The HTTP client for the agent that served this page.

/** An error response from the agent, with the `fields` of its body. The status is 0 if the agent did not respond. */
export class Problem extends Error {
  constructor(status, detail, fields = {}) {
    super(detail);
    this.status = status;
    this.fields = fields;
  }
}

/** Announces `refused` with a `Problem` if the token is not valid, and `reload` if all that the page shows may be old. */
export const agentEvents = new EventTarget();

/** Builds the URL of a route. Names go in the query, because browsers resolve ".." in a path. */
export function buildUrl(path, query = {}) {
  const text = new URLSearchParams(query).toString();
  return text ? `${path}?${text}` : path;
}

const TOKEN_KEY = `coterie token ${location.pathname}`; // A proxy may serve several agents from one origin.
const LOGIN_MS = 30 * 86400 * 1000;
const REQUEST_TIMEOUT_MS = 10_000;

/** Returns the header with the stored token. Unlike a cookie, it never reaches another port of the host. */
function credentials() {
  const login = JSON.parse(localStorage.getItem(TOKEN_KEY));
  return login?.until > Date.now() ? { Authorization: `Bearer ${login.token}` } : {};
}

/** Sends a request, and returns the result of `consume` for its response. Throws `Problem` on failure. */
async function exchange(url, options, consume) {
  try {
    const headers = { ...credentials(), ...options.headers };
    // With the cache, Firefox would make a second window wait until the stream of the first has ended.
    const response = await fetch(url, { ...options, headers, cache: "no-store" });
    if (response.ok) return await consume(response);
    const content = /json/.test(response.headers.get("Content-Type")) ? await response.json() : {};
    const problem = new Problem(response.status, content.detail ?? `the response has the status ${response.status}`, content);
    // A request that was sent before a login says nothing about the new token.
    const isStoredToken = headers.Authorization === credentials().Authorization;
    if (problem.status === 401 && isStoredToken) agentEvents.dispatchEvent(new CustomEvent("refused", { detail: problem }));
    throw problem;
  } catch (error) {
    throw error instanceof Problem ? error : new Problem(0, "the agent is not responding");
  }
}

/** Sends a request and returns the text of the response. Throws `Problem` on failure. */
export function request(method, path, { query, body, headers, timeout = REQUEST_TIMEOUT_MS } = {}) {
  const options = { method, body, headers, signal: AbortSignal.timeout(timeout) };
  return exchange(buildUrl(path, query), options, (response) => response.text());
}

export const read = async (path, query, timeout) => JSON.parse(await request("GET", path, { query, timeout }));

/** Stores a token for all windows of this page, if the agent accepts it. */
export async function logIn(token) {
  await request("GET", "v1/dashboard/suspicions", { headers: { Authorization: `Bearer ${token}` } });
  localStorage.setItem(TOKEN_KEY, JSON.stringify({ token, until: Date.now() + LOGIN_MS }));
}

export const logOut = () => localStorage.removeItem(TOKEN_KEY);

/** Calls `onChange` with whether there is a token, whenever another window logs in or out. */
export function followLogins(onChange) {
  window.addEventListener("storage", ({ key, newValue }) => (key === TOKEN_KEY || key === null) && onChange(newValue !== null));
}

const STREAM_TIMEOUT_MS = 3500; // The agent sends a message every second.
const RECONNECT_DELAY_MS = 1000;

/** The agent's event stream. It is open only while the page is visible, because all tabs of a
 * browser share a small number of connections. */
export class LiveStream {
  /** Calls `onMessage` with the text of each event, and `onEnd` when the stream ends, with a `Problem` if it has failed. */
  constructor(onMessage, onEnd) {
    this.onMessage = onMessage;
    this.onEnd = onEnd;
    document.addEventListener("visibilitychange", () => this.start());
    this.start();
  }

  async start() {
    if (this.connection) this.onEnd(null);
    this.stop();
    if (document.hidden) return;
    const connection = new AbortController();
    this.connection = connection;
    this.resetTimeout();
    const problem = await exchange("v1/dashboard/live", { method: "GET", signal: connection.signal }, (response) => this.follow(response))
      .catch((problem) => problem);
    if (connection !== this.connection) return;
    this.stop();
    this.onEnd(problem);
    // Do not reconnect until the user enters another token.
    if (problem?.status !== 401 && problem?.status !== 403) this.timer = setTimeout(() => this.start(), RECONNECT_DELAY_MS);
  }

  /** Delivers the events of `response` until it ends. The agent sends each as a single line. */
  async follow(response) {
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let unfinished = "";
    for (let part; !(part = await reader.read()).done;) {
      this.resetTimeout();
      const lines = (unfinished + part.value).split("\n");
      unfinished = lines.pop();
      for (const line of lines) if (line.startsWith("data:")) this.onMessage(line.slice(5));
    }
  }

  stop() {
    clearTimeout(this.timer);
    this.connection?.abort();
    this.connection = null;
  }

  resetTimeout() {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => this.connection?.abort(), STREAM_TIMEOUT_MS);
  }
}
