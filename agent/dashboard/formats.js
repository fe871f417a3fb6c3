// Turns numbers, durations, addresses, values and commands into text.

const byName = new Intl.Collator("en", { numeric: true });

/** Compares names in natural order, so that web-2 sorts before web-10. */
export const compareNames = (a, b) => byName.compare(a, b) || (a < b ? -1 : 1);

/** Formats a count with its noun: "1 member", "2,000 members". */
export const pluralize = (n, singular, plural = `${singular}s`) => `${n.toLocaleString("en")} ${n === 1 ? singular : plural}`;

/** Formats the start of a sentence: "Both members", "All 3 members". */
export const allOf = (n, noun) => `${n === 2 ? "Both" : `All ${n.toLocaleString("en")}`} ${noun}s`;

/** Joins names for use in a sentence, and abbreviates a long list: "a, b, c and 5 others". */
export function formatList(names, limit = 3) {
  const shown = names.length > limit + 1 ? names.slice(0, limit) : names;
  const rest = names.length - shown.length;
  const last = rest ? `${rest.toLocaleString("en")} others` : shown.at(-1);
  const leading = rest ? shown : shown.slice(0, -1);
  return leading.length ? `${leading.join(", ")} and ${last}` : last;
}

/** Formats a round-trip time in milliseconds. */
export function formatRtt(seconds) {
  if (seconds === null) return "";
  const ms = seconds * 1000;
  return `${ms < 10 ? Number(ms.toPrecision(2)) : Math.round(ms).toLocaleString("en")} ms`;
}

export function formatDuration(seconds) {
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  if (seconds < 120) return `${Math.round(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172800) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

export function formatBytes(bytes) {
  const units = ["B", "KiB", "MiB", "GiB"];
  let unit = 0;
  while (bytes >= 1024 && unit < 3) [bytes, unit] = [bytes / 1024, unit + 1];
  return `${bytes < 10 && unit ? bytes.toFixed(1) : Math.round(bytes)} ${units[unit]}`;
}

/** Formats an integer, which may be a string of digits because it is too large for a number. */
export const formatCount = (count) => BigInt(count).toLocaleString("en");

/** Formats a configured duration without rounding, in the largest unit that divides it. */
export function formatWindow(seconds) {
  const [size, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([size]) => seconds % size === 0) ?? [1, "s"];
  return `${seconds / size} ${unit}`;
}

/** Formats a host and a port, which may be 0 for none. */
export const formatAddress = (host, port) => (!port ? host : host.includes(":") ? `[${host}]:${port}` : `${host}:${port}`);

/** Parses JSON with a user's values, whose numbers `formatValue` must reproduce digit for digit. */
export const parseExactly = (text) => JSON.parse(text, (_, value, context) =>
  (typeof value === "number" && context ? JSON.rawJSON(context.source) : value));

/** Returns whether `text` is exactly how Python writes some number. */
function isCanonicalNumber(text) {
  if (/^(0|-?[1-9]\d{0,4299})$/.test(text) || text === "-0.0") return true;
  const number = Number(text);
  if (!Number.isFinite(number)) return false;
  const [digits, exponent] = number.toExponential().split("e");
  if (exponent < -4 || exponent >= 16) return text === `${digits}e${exponent[0]}${exponent.slice(1).padStart(2, "0")}`;
  return text === `${number}${Number.isInteger(number) ? ".0" : ""}`;
}

/** Converts typed text to JSON, like `parse_value` in the CLI. Text that starts like JSON must be
 * valid. Any other text is a string, unless it is a keyword or a number that would read back the same. */
export function asJson(text) {
  const trimmed = text.replace(/^[ \t\n\r]+|[ \t\n\r]+$/g, "");
  if (!/^["[{]/.test(trimmed)) return /^(true|false|null)$/.test(trimmed) || isCanonicalNumber(trimmed) ? text : JSON.stringify(text);
  try {
    JSON.parse(text);
  } catch (error) {
    throw new Error(`invalid JSON: ${error.message}. To store it as text, put it in double quotes.`);
  }
  // Return the original text, because parsing would round large integers.
  return text;
}

export const formatValue = (value) => JSON.stringify(value);

/** Formats the `text` that the agent has sent of a value, for use in a sentence. */
export const abbreviate = ({ text, cut_from: fullLength }) => (text.length > 80 || fullLength ? `${text.slice(0, 80)}…` : text);

/** Whether the reader's shell is probably PowerShell. */
const isWindows = navigator.platform.startsWith("Win");

const escapedQuote = isWindows ? "''" : `'"'"'`;

/** Quotes a word for the reader's shell, if necessary. */
const shellQuote = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", escapedQuote)}'`);

/** Formats the shell line that sets an environment variable. */
export const formatVariable = (name, value) => (isWindows ? `$env:${name} = "${value}"\n` : `export ${name}=${value}\n`);

/** Formats a `coterie` command that addresses `application`, or the agent if `application` is null. */
export const formatCommand = (application, words) =>
  ["coterie", ...(application ? ["--application", application] : []), ...words].map(shellQuote).join(" ");

/** Returns a command that reaches this agent from any shell on its host. */
export const formatAgentCommand = (application, words) =>
  formatCommand(application, application || location.host === "127.0.0.1:7848" ? words : ["--agent", location.origin, ...words]);

export const formatTime = (date) => date.toLocaleTimeString("en-GB");
