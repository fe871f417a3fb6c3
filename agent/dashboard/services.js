// The services panel, which is hidden if there are no services, and the service details dialog.

import { read } from "./agent.js";
import { Loader } from "./loading.js";
import { Dialog, StatusIcon, html, moveFocus, tabStop } from "./page.js";

const STATUS_ICONS = { passing: "alive", warning: "suspect", critical: "failed" };

/** Returns a service's overall status, based on how many of its instances are healthy. */
const stateOf = ({ healthy, instances }) => (!healthy ? "critical" : healthy < instances ? "warning" : "passing");

/** Returns an instance's check results. A failed member runs no checks, so in that case the failure
 * comes first and the stale results are grayed out. */
function results({ checks, machine_checks: hostChecks }) {
  const failure = hostChecks.find((check) => check.kind === "member");
  const others = [...checks, ...hostChecks].filter((check) => check !== failure);
  if (!failure) return others.map(({ id, status, output }) => ({ id, icon: STATUS_ICONS[status], output }));
  const stale = others.map(({ id, status, output }) => ({ id, icon: "left", output: `was last ${status}${output && `: ${output}`}` }));
  return [{ id: "member", icon: "failed", output: failure.output }, ...stale];
}

export function Services({ services, onOpen }) {
  if (!services.length) return null;
  return html`<section class="panel services">
    <header><h2>Services</h2></header>
    <ul class="tiles" onKeyDown=${moveFocus}>
      ${services.map(
        (service, index) => html`<li key=${service.name}>
          <button data-row tabindex=${tabStop(index)} onClick=${() => onOpen(service.name)}>
            <${StatusIcon} state=${STATUS_ICONS[stateOf(service)]} /> <b>${service.name}</b>
            <span class="soft"> ${service.healthy} of ${service.instances} healthy</span>
          </button>
        </li>`,
      )}
    </ul>
  </section>`;
}

export class ServiceDialog extends Loader {
  async fetch() {
    return (await read("v1/services", { name: this.props.name })).instances;
  }

  render({ name, onClose }, { data: instances }) {
    return html`<${Dialog} title=${name} onClose=${onClose}>
      ${this.renderStatus()}
      ${instances?.length === 0 && html`<p class="soft">This service has no instances.</p>`}
      <ul class="plain">
        ${instances?.map(
          (each) => html`<li key=${each.member + each.id}>
            <p><${StatusIcon} state=${STATUS_ICONS[each.status]} /> <b>${each.id}</b>
              <span class="soft"> on ${each.member}, </span>
              <span class="mono">${each.address}${each.port ? `:${each.port}` : ""}</span></p>
            ${each.maintenance !== null && html`<p>In maintenance: ${each.maintenance || "no reason given"}</p>`}
            ${results(each).map(
              ({ id, icon, output }) => html`<p key=${id}><${StatusIcon} state=${icon} /> ${id}
                <span class="soft"> ${output}</span></p>`,
            )}
          </li>`,
        )}
      </ul>
    <//>`;
  }
}
