// The services panel, which is hidden if there are no services, and the service details dialog.

import { read } from "./agent.js";
import { formatAddress } from "./formats.js";
import { Loader } from "./loading.js";
import { Dialog, Status, StatusIcon, html, moveFocus, tabStop } from "./page.js";

const STATUS_ICONS = { passing: "alive", warning: "suspect", critical: "failed", maintenance: "left" };

/** Returns a service's overall status, from the number of its instances in each state. */
export function statusOf({ states: { passing = 0, warning = 0, critical = 0 } }) {
  if (!passing && !warning) return critical ? "critical" : "maintenance";
  return warning || critical ? "warning" : "passing";
}

/** Formats the states of a service's instances. An instance with a warning still takes requests. */
function describeStates({ passing = 0, warning = 0, critical = 0, maintenance = 0 }) {
  const parts = [`${passing + warning} of ${passing + warning + critical + maintenance} healthy`, warning && `${warning} with a warning`, maintenance && `${maintenance} in maintenance`];
  return parts.filter(Boolean).join(", ");
}

/** Returns why an instance or its host is in maintenance, or null. */
const maintenanceOf = (instance) => instance.maintenance ?? instance.machine_checks.find((check) => check.kind === "maintenance")?.notes ?? null;

/** Returns an instance's check results. A failed member runs no checks, so in that case the failure
 * comes first and the stale results are grayed out. */
function results({ checks, machine_checks: hostChecks }) {
  const failure = hostChecks.find((check) => check.kind === "member");
  const others = [...checks, ...hostChecks].filter((check) => check !== failure && check.kind !== "maintenance");
  if (!failure) return others.map(({ id, status, output }) => ({ id, icon: STATUS_ICONS[status], output }));
  const stale = others.map(({ id, status, output }) => ({ id, icon: "left", output: `was last ${status}${output && `: ${output}`}` }));
  return [{ id: "member", icon: "failed", output: failure.output }, ...stale];
}

export function Services({ data, problem, onOpen }) {
  const services = data?.services ?? [];
  if (!services.length && !problem) return null;
  return html`<section class="panel services">
    <header><h2>Services</h2></header>
    <${Status} data=${data} problem=${problem} />
    <ul class="tiles" onKeyDown=${moveFocus}>
      ${services.map(
        (service, index) => html`<li key=${service.name}>
          <button data-row tabindex=${tabStop(index)} onClick=${() => onOpen(service.name)}>
            <${StatusIcon} state=${STATUS_ICONS[statusOf(service)]} /> <b>${service.name}</b>
            <span class="soft"> ${describeStates(service.states)}</span>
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
            <p><${StatusIcon} state=${STATUS_ICONS[maintenanceOf(each) === null ? each.status : "maintenance"]} /> <b>${each.id}</b>
              <span class="soft"> on ${each.member}, </span>
              <span class="mono">${formatAddress(each.address, each.port)}</span></p>
            ${maintenanceOf(each) !== null && html`<p>In maintenance: ${maintenanceOf(each) || "no reason given"}</p>`}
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
