// A list of values that shows the name, type and a preview of each.

import { pluralize } from "./formats.js";
import { Label, Ttl, html, moveFocus, tabStop } from "./page.js";

const preview = (row) => row.text ?? `${row.has_more ? "over " : ""}${pluralize(row.entries, "entry", "entries")}`;

export function Values({ rows, open, onOpen }) {
  return html`<ul class="rows scroll values" onKeyDown=${moveFocus}>
    ${rows.map(
      (row, index) => html`<li key=${row.place}>
        <button data-row tabindex=${tabStop(index)} aria-current=${row.place === open} onClick=${() => onOpen({ place: row.place })}>
          <bdi><${Label} text=${row.key} /></bdi> <span class="soft">${row.type}</span> <${Ttl} seconds=${row.ttl} /> <span class="value">${preview(row)}</span>
        </button>
      </li>`,
    )}
  </ul>`;
}
