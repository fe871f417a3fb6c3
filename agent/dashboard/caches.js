// The panel for the caches of web frameworks. It is hidden if there are none.

import { formatBytes, formatCount } from "./formats.js";
import { Label, Status, html } from "./page.js";

const MAX_ROWS = 100;
const COLUMNS = ["Entries", "Size", "Hit rate", "Hits", "Misses", "Evictions"];

/** Shows an amount, followed by its limit if it has one. */
const Usage = ({ amount, limit, format }) => html`${format(amount)}${limit !== null && html`<span class="soft"> of ${format(limit)}</span>`}`;

const Row = ({ name, storage, entries, max_entries, bytes, max_bytes, hits, misses, evictions }) => html`<tr>
  <td><b><${Label} text=${name} /></b>${storage === "sharded" && html`<span class="soft"> sharded</span>`}</td>
  <td class="number"><${Usage} amount=${entries} limit=${max_entries} format=${formatCount} /></td>
  <td class="number"><${Usage} amount=${bytes} limit=${max_bytes} format=${formatBytes} /></td>
  <td class="number">${hits + misses ? `${(100 * hits / (hits + misses)).toFixed(1)}%` : "–"}</td>
  ${[hits, misses, evictions].map((count) => html`<td class="number">${formatCount(count)}</td>`)}
</tr>`;

export function Caches({ data, problem }) {
  const caches = data?.caches ?? [];
  if (!caches.length && !problem) return null;
  return html`<section class="panel caches">
    <header><h2>Caches</h2><span class="soft">on this member, since it started</span></header>
    <${Status} data=${data} problem=${problem} />
    <div hidden=${!caches.length} class="scroll" tabindex="0" role="region" aria-label="Caches"><table>
      <thead><tr><th>Name</th>${COLUMNS.map((title) => html`<th class="number">${title}</th>`)}</tr></thead>
      <tbody>${caches.slice(0, MAX_ROWS).map((each) => html`<${Row} key=${`${each.storage} ${each.name}`} ...${each} />`)}</tbody>
    </table></div>
    ${caches.length > MAX_ROWS && html`<p class="soft">Showing the first ${MAX_ROWS}.</p>`}
  </section>`;
}
