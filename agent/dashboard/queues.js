// The state of a work queue, and its failed jobs.

import { pluralize } from "./formats.js";
import { html } from "./page.js";

const RETRY_ALL_TIMEOUT_MS = 600_000;

export const needsAttention = ({ jobs, workers, failed }) => failed > 0 || jobs > 0 && !workers;

/** Shows the length of the queue `name`, its workers, and a link to its failed jobs. */
export const QueueFacts = ({ name, jobs, workers, failed, onOpen }) => html`${pluralize(jobs, "job")}, ${jobs && !workers
  ? html`<b class="problem">no worker</b>` : pluralize(workers, "worker")}, ${failed
  ? html`<button class="link problem" onClick=${() => onOpen({ name: `${name}.failed`, type: "map" })}>${failed.toLocaleString("en")} failed</button>` : "none failed"}`;

/** Says why a job was set aside. */
export const Failure = ({ reason, attempts, member, failed_at: failedAt }) => html`<div class="failure"><bdi class="problem">${reason}</bdi>
  <p class="soft">${pluralize(attempts, "attempt")}${member && `, the last at ${member}`} · ${new Date(failedAt * 1000).toLocaleString("en-GB")}</p></div>`;

/** Moves the failed job of `row` back into the queue `name`, or without a row, all failed jobs. */
export const runFailedJobs = (editor, name, row) => editor.run(() => editor.send({
  method: "POST", path: "v1/queues/retry", query: { name }, what: `run ${row ? `"${row.key}"` : "all failed jobs"} again in "${name}"`,
  ...row ? { body: JSON.stringify({ key: row.json_key }) } : { body: '{"all": true}', timeout: RETRY_ALL_TIMEOUT_MS },
}));
