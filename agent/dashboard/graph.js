// A radial graph with this member at the center. Distance shows the round-trip time on a
// logarithmic scale, and red arrows mark links that deliver no datagrams.

import { compareNames, formatRtt } from "./formats.js";
import { Shape, html, moveFocus, tabStop } from "./page.js";

const OUTER_RADIUS = 200;
const INNER_RADIUS = 70;
const CROWDED_THRESHOLD = 14; // With more members, labels are rotated along the rays to fit.
const MAX_LABELS = 60; // With more members, only those that are not alive get a label.

/** Returns the exponents of the inner and outer ring: powers of ten, in ms, that enclose all RTTs. */
function ringsFor(members) {
  const known = members.map((member) => member.rtt).filter((rtt) => rtt > 0);
  if (!known.length) return [0, 1];
  const powers = known.map((rtt) => Math.log10(rtt * 1000));
  const low = Math.floor(Math.min(...powers));
  return [low, Math.max(low + 1, Math.ceil(Math.max(...powers)))];
}

function radius(rtt, [low, high]) {
  if (!(rtt > 0)) return OUTER_RADIUS;
  return INNER_RADIUS + ((OUTER_RADIUS - INNER_RADIUS) * (Math.log10(rtt * 1000) - low)) / (high - low);
}

/** Returns the position of each member, keyed by name. */
function layout(me, others, rings) {
  const positions = new Map([[me, { x: 0, y: 0, angle: 0 }]]);
  others.forEach((member, index) => {
    const angle = (2 * Math.PI * (index + 0.5)) / others.length - Math.PI / 2;
    const distance = radius(member.rtt, rings);
    positions.set(member.name, { x: distance * Math.cos(angle), y: distance * Math.sin(angle), angle });
  });
  return positions;
}

function Arrow({ from, to, title }) {
  const [dx, dy] = [to.x - from.x, to.y - from.y];
  const length = Math.hypot(dx, dy) || 1;
  const [ux, uy] = [dx / length, dy / length];
  const at = (along, across) =>
    `${(from.x + ux * along - uy * across).toFixed(1)} ${(from.y + uy * along + ux * across).toFixed(1)}`;
  const bend = Math.min(26, length / 5);
  return html`<path class="cut" marker-end="url(#head)" d="M${at(12, 3)}Q${at(length / 2, bend)} ${at(length - 13, 3)}">
    <title>${title}</title>
  </path>`;
}

function Label({ member, position, crowded }) {
  const left = Math.cos(position.angle) < -0.01;
  const degrees = (position.angle * 180) / Math.PI + (left ? 180 : 0);
  const rotation = crowded ? `rotate(${degrees.toFixed(1)})` : undefined;
  const upright = !crowded && Math.abs(Math.cos(position.angle)) < 0.3;
  const anchor = upright ? "middle" : left ? "end" : "start";
  const x = upright ? 0 : left ? -12 : 12;
  const y = upright ? (Math.sin(position.angle) < 0 ? -32 : 26) : crowded ? 5 : 0;
  // The names of pods differ only at their end.
  const name = member.name.length > 22 ? `${member.name.slice(0, 11)}…${member.name.slice(-9)}` : member.name;
  return html`<text transform=${rotation} text-anchor=${anchor} x=${x} y=${y}>
    <tspan class="name">${name}</tspan>
    ${crowded || member.rtt === null
      ? null
      : html`<tspan class="soft" x=${x} dy="17">${formatRtt(member.rtt)}</tspan>`}
  </text>`;
}

/** Draws the graph. `unreached` is the field of that name from `/v1/reachability`. */
export function Graph({ me, members, unreached, onOpen }) {
  const own = members.find((member) => member.name === me);
  const others = members
    .filter((member) => member.name !== me && member.state !== "left")
    .sort((a, b) => compareNames(a.name, b.name));
  const rings = ringsFor(others);
  const positions = layout(me, others, rings);
  const crowded = others.length > CROWDED_THRESHOLD;
  const steps = Array.from({ length: rings[1] - rings[0] + 1 }, (_, step) => rings[0] + step);
  const brokenLinks = unreached.filter((link) => positions.has(link.from) && positions.has(link.to));
  const longest = Math.max(0, ...others.map((member) => member.name.length));
  const margin = 20 + 9 * Math.min(22, others.length > MAX_LABELS ? 0 : longest); // Space for the labels.
  const halfWidth = OUTER_RADIUS + (crowded ? margin : Math.max(80, margin));
  const halfHeight = OUTER_RADIUS + (crowded ? margin : 48);
  return html`<svg class="graph" viewBox="${-halfWidth} ${-halfHeight} ${2 * halfWidth} ${2 * halfHeight}" role="group" onKeyDown=${moveFocus}
    aria-label="Round-trip times from ${me} to the other members">
    <defs>
      <marker id="head" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="7" markerHeight="7" orient="auto">
        <path d="M0 0 8 4 0 8z" />
      </marker>
    </defs>
    ${steps.map((power) => {
      const distance = radius(10 ** power / 1000, rings);
      return html`<g class="ring" key=${power}>
        <circle r=${distance} /><text y=${-distance - 3}>${formatRtt(10 ** power / 1000)}</text>
      </g>`;
    })}
    ${others.map((member) => {
      const position = positions.get(member.name);
      return html`<line class="link ${member.state}" key=${member.id} x2=${position.x} y2=${position.y} />`;
    })}
    ${brokenLinks.map(({ from, to, others: reached }) => {
      const title = `${from} cannot reach ${to}${reached ? ", but other members can" : ""}`;
      return html`<${Arrow} key=${`${from} ${to}`} from=${positions.get(from)} to=${positions.get(to)} title=${title} />`;
    })}
    ${[...(own ? [own] : []), ...others].map((member, index) => {
      const position = positions.get(member.name);
      const description = `${member.name}, ${member.state}${member.rtt === null ? "" : `, ${formatRtt(member.rtt)}`}`;
      return html`<g class="member ${member.state} ${member === own ? "me" : ""}" key=${member.id}
        transform="translate(${position.x.toFixed(1)} ${position.y.toFixed(1)})"
        tabindex=${tabStop(index)} role="button" data-row aria-label=${description}
        onClick=${() => onOpen(member.name)}
        onKeyDown=${(event) => {
          if (event.key !== "Enter" && event.key !== " ") return;
          event.preventDefault();
          onOpen(member.name);
        }}>
        <title>${description}</title>
        <circle class="target" r=${Math.min(INNER_RADIUS / 2, (Math.PI * INNER_RADIUS) / others.length)} />
        <circle class="around" r="11" />
        <g class="status ${member.state}"><${Shape} state=${member.state} /></g>
        ${member === own
          ? html`<text text-anchor="middle" y="30"><tspan class="name">${member.name}</tspan></text>`
          : (others.length <= MAX_LABELS || member.state !== "alive") &&
            html`<${Label} member=${member} position=${position} crowded=${crowded} />`}
      </g>`;
    })}
  </svg>`;
}
