"""Shows a run as one HTML page: nodes as lanes, datagrams as slanted lines, with their causes.

The page contains the whole log of a run in columns. This module computes the data: the messages in
each datagram, the members and the data that each node knew, and the times when a node was down or
the network was cut. The script in `report.html` does what depends on the viewer: zoom, filters, and
the causes of an event. The page loads nothing from any network, and works as a local file.
"""

from __future__ import annotations

import json
from ast import literal_eval
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields
from importlib.resources import files
from itertools import pairwise
from typing import Any

from coterie import __version__
from coterie.gossip.wire import messages as wire
from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.messages import Message
from coterie.sim.environment.disk import Health
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.faults import Faults
from coterie.sim.environment.network import PARTITION
from coterie.sim.environment.trace import Kind, Record
from coterie.sim.environment.wiretap import Wiretap
from coterie.sim.plans.plan import Plan
from coterie.sim.plans.runner import Outcome, play
from coterie.sim.plans.workload import Workload
from coterie.sim.simulation import Simulation

ROWS_MAX = 400_000
"""Limit on the events in a page: some ten megabytes. Of a longer run it shows the end, where the
violation is.
"""

SAMPLE_SECONDS = 0.25
"""Virtual seconds between two samples of the digests; more in a long run, see `SAMPLES_MAX`."""

SAMPLES_MAX = 4000
"""Limit on the samples of the digests in a page."""

WORDS_MAX = 160
"""Limit on the length of the text for one event; the rest is cut off."""

MICROSECOND = SECOND // 1_000_000

ARRIVALS = {Kind.DELIVER, Kind.REFUSE, Kind.VANISH}
DATAGRAMS = {*ARRIVALS, Kind.LOSE}
ENDINGS = {
    Kind.CRASH: "crashed",
    Kind.POWER_LOSS: "without power",
    Kind.LEFT: "left",
    Kind.HALT: "halted",
    Kind.UNFIT: "unfit",
}

MESSAGES = tuple(message.__name__ for message, _ in wire.KINDS.values())
UNREADABLE = len(MESSAGES)
"""The kind of a datagram that cannot be decrypted."""

STATES = ("alive", "suspect", "failed", "left")

Change = list[Any]
"""[microsecond, the new values, …]."""


class Looks:
    """Samples the digests of the nodes during the run, which does not change its trace."""

    def __init__(self, plan: Plan) -> None:
        self._pause = max(SAMPLE_SECONDS, (plan.seconds + plan.settle) / SAMPLES_MAX)
        self.digests: list[list[Change]] = [[] for _ in range(plan.nodes)]

    def begin(self, sim: Simulation) -> None:
        """Take a sample, and schedule the next one."""
        for changes, handle in zip(self.digests, sim.nodes, strict=True):
            note(changes, round(sim.now * 1e6), handle.digest()[:8] if handle.running else "")
        sim.at(sim.now + self._pause, self.begin)


def note(changes: list[Change], at: int, *now: Any) -> None:
    """Add the values from `at` on, unless they are the same as before."""
    if not changes or changes[-1][1:] != [*now]:
        changes.append([at, *now])


def report(plan: Plan, command: str, *, workload: bool = False) -> tuple[Outcome, str]:
    """Play a plan, and return its outcome and its page."""
    looks = Looks(plan)

    def begin(sim: Simulation) -> None:
        sim.replay = command
        looks.begin(sim)
        if workload:
            Workload(sim)

    outcome = play(plan, keep=True, begin=begin)
    data = head(outcome, command) | {"digests": looks.digests}
    return outcome, page(
        data | picture(outcome.simulation.log, outcome.simulation.wiretap, plan, data["end"])
    )


def picture(log: Sequence[Record], wiretap: Wiretap, plan: Plan, end: int) -> dict[str, Any]:
    """The data of the drawing, from the log of a run that ends at the microsecond `end`."""
    opened = [said_in(record, wiretap) for record in log]
    return {
        "rows": rows(log, opened),
        "states": states(log, plan.nodes),
        "contexts": contexts(log, opened, plan.nodes),
        "bands": list(bands(log, plan.nodes, end)),
        "gaps": list(gaps(log, plan.nodes, end)),
    }


def page(data: Mapping[str, Any]) -> str:
    """Put the data into the template."""
    template = files("coterie.sim.analysis").joinpath("report.html").read_text("utf-8")
    # Within a script element, "</" could end it, and "<!--" would hide the rest of the page.
    text = json.dumps(data, separators=(",", ":"), ensure_ascii=False).replace("<", "\\u003c")
    before, after = template.split('"THE DATA OF THE RUN"')
    return before + text + after


def head(outcome: Outcome, command: str) -> dict[str, Any]:
    """The data that identifies the run, and its violations."""
    sim, plan = outcome.simulation, outcome.plan
    return {
        "command": command,
        "version": __version__,
        "seed": plan.seed,
        "trace_hash": outcome.trace_hash,
        "nodes": [handle.name for handle in sim.nodes],
        "end": round(sim.now * 1e6),
        "delay": round(plan.faults.delay * 1e6),
        "messages": list(MESSAGES),
        "kinds": ["", *(kind.name.lower().replace("_", " ") for kind in Kind)],
        "sent": sim.messages,
        "plan": plan.to_data(),
        "marks": dict(outcome.marks),
        "violations": [
            each.to_data() | {"at": round(each.time * 1e6)} for each in outcome.violations
        ],
    }


# The log, in columns.


Opened = list[Message] | None
"""The messages in a datagram; None if it cannot be decrypted, empty for any other event."""


def said_in(record: Record, wiretap: Wiretap) -> Opened:
    """The messages of one event."""
    if record.kind not in DATAGRAMS:
        return []
    try:
        return wiretap.open(record.payload).messages
    except Dropped:
        return None


class Words:
    """The texts about events, each stored once; an event has the index of its text."""

    def __init__(self) -> None:
        self.all: list[tuple[str, list[int]]] = []
        self._places: dict[tuple[str, tuple[int, ...]], int] = {}

    def place(self, text: str, messages: tuple[int, ...] = ()) -> int:
        """The index of a text with these kinds of messages; adds it when it is new."""
        if len(text) > WORDS_MAX:
            text = text[: WORDS_MAX - 1] + "…"
        place = self._places.setdefault((text, messages), len(self.all))
        if place == len(self.all):
            self.all.append((text, list(messages)))
        return place


def rows(log: Sequence[Record], opened: Sequence[Opened]) -> dict[str, Any]:
    """The columns: times as differences in microseconds, causes as distances (0 for none)."""
    first = max(0, len(log) - ROWS_MAX)
    shown = log[first:]
    words, seen = Words(), set[bytes]()
    what = [
        words.place(*said(record, messages, seen))
        for record, messages in zip(shown, opened[first:], strict=True)
    ]
    times = [record.at // MICROSECOND for record in shown]
    return {
        "missing": first,
        "at": times[:1] + [after - before for before, after in pairwise(times)],
        "kind": [int(record.kind) for record in shown],
        "node": [record.node for record in shown],
        "peer": [record.peer for record in shown],
        "cause": [
            place - record.cause if record.cause >= first else 0
            for place, record in enumerate(shown, first)
        ],
        "size": [len(record.payload) if record.kind in DATAGRAMS else 0 for record in shown],
        "what": what,
        "words": words.all,
    }


def said(record: Record, messages: Opened, seen: set[bytes]) -> tuple[str, tuple[int, ...]]:
    """An event in words, and the kinds of messages in it; `seen`: the datagrams that arrived so
    far, to mark duplicates.
    """
    if record.kind is Kind.MEMBER:
        event, name, _, incarnation = record.payload.decode().split()
        return f"{event.removeprefix('Member').lower()} {name}, incarnation {incarnation}", ()
    if record.kind not in DATAGRAMS:
        return fault_words(record), ()
    again = ""
    if record.kind is not Kind.LOSE:
        again = "again: " if record.payload in seen else ""
        seen.add(record.payload)
    if messages is None:
        return f"{again}cannot be decrypted", (UNREADABLE,)
    kinds = dict.fromkeys(MESSAGES.index(type(message).__name__) for message in messages)
    return again + "; ".join(map(described, messages)), tuple(kinds)


def fault_words(record: Record) -> str:
    """A fault of a node or the network in words; "" where the name of the kind is enough."""
    payload = record.payload.decode(errors="replace")
    match record.kind:
        case Kind.PERSIST | Kind.ROT | Kind.RESTORE | Kind.REBIND:
            return ""  # the payload is binary data
        case Kind.BOUNCE:
            return f"n{record.peer} has no process"
        case Kind.SKEW:
            return f"wall clock {int(payload) / SECOND:+g} s"
        case Kind.DRIFT:
            return f"clocks drift {int(payload) / 1000:+g} µs a second"
        case Kind.JUMP:
            by, both = payload.split()
            return (
                f"{'both clocks jump' if int(both) else 'wall clock jumps'} {int(by) / SECOND:+g} s"
            )
        case Kind.SLOW:
            return f"slow: {int(payload.split()[0]) / SECOND:g} s an event"
        case Kind.DISK:
            return f"disk: {unusual(Health(), payload)}"
        case Kind.LINK:
            return f"link: {unusual(Faults(), payload)}"
        case Kind.PARTITION:
            groups, one_way = literal_eval(payload)
            told = " | ".join(" ".join(f"n{node}" for node in group) for group in groups)
            return f"partition {told} | the others{', one way' if one_way else ''}"
        case Kind.CUT:
            name, _, flap, *_ = literal_eval(payload)
            return f"cut {name}{', in turns' if flap else ''}"
        case _:
            return payload


def unusual(usual: Health | Faults, payload: str) -> str:
    """The values in a record that differ from the defaults."""
    now = zip(fields(usual), literal_eval(payload), strict=True)
    changed = [f"{each.name} {value}" for each, value in now if value != getattr(usual, each.name)]
    return ", ".join(changed) or "as usual"


def described(message: Message) -> str:
    """One message in a few words, without details that make it unique: the page stores equal texts
    once.
    """
    words = type(message).__name__.lower()
    if isinstance(message, wire.Claims):
        words = ", ".join(
            f"{claim.name} {claim.state.name.lower()} {claim.incarnation}"
            for claim in message.claims
        )
    elif isinstance(message, wire.Probe | wire.ProbeRequest):
        words = f"{'probe' if isinstance(message, wire.Probe) else 'please probe'} {message.target}"
    elif isinstance(message, wire.Join):
        words = f"join of {message.claim.name}"
    elif isinstance(message, wire.Table):
        words = f"table of {len(message.claims)}"
    elif isinstance(message, wire.Pull):
        words = f"pull {message.session}" if message.session else "pull"
    elif isinstance(message, wire.Delta):
        end = ("", ", the last", ", more to pull", ", compare all keys")[message.end]
        words = f"delta for pull {message.session}{end}" if message.session else "delta, pushed"
    elif isinstance(message, wire.Compare):
        words = f"compare {len(message.hashes) // wire.HASH_BYTES} ranges of keys"
    elif isinstance(message, wire.Compared):
        words = f"ranges that are the same in comparison {message.session}"
    elif isinstance(message, wire.Fetch):
        words = f"fetch {len(message.counts)} ranges of keys"
    elif isinstance(message, wire.Section):
        words = f"keys for comparison {message.session}{', the last' if message.end else ''}"
    elif isinstance(message, wire.Piece):
        words = f"piece {message.place + 1} of {message.total}"
    elif isinstance(message, wire.Want):
        words = f"want {len(message.places)} pieces"
    return words


# Conditions that last for a while.


def states(log: Sequence[Record], nodes: int) -> list[list[Change]]:
    """For each node: how many members it lists as alive, suspect, failed and left, with itself."""
    views: list[dict[str, str]] = [{} for _ in range(nodes)]
    changes: list[list[Change]] = [[] for _ in range(nodes)]
    for record in log:
        if record.kind is Kind.START:
            views[record.node] = {f"n{record.node}": "alive"}
        elif record.kind is Kind.MEMBER:
            _, name, state, _ = record.payload.decode().split()
            views[record.node][name] = state
        elif record.kind in ENDINGS:
            views[record.node] = {}
        else:
            continue
        seen = [*views[record.node].values()]
        note(changes[record.node], record.at // MICROSECOND, *map(seen.count, STATES))
    return changes


def contexts(log: Sequence[Record], opened: Sequence[Opened], nodes: int) -> list[list[Change]]:
    """For each node: the hash of its causal context, as its probes and acks carried it."""
    told: list[list[tuple[int, str]]] = [[] for _ in range(nodes)]
    for record, messages in zip(log, opened, strict=True):
        lost = record.kind is Kind.LOSE
        sender = record.node if lost else record.peer
        sent = record.at if lost or record.cause < 0 else log[record.cause].at
        for message in messages or ():
            if isinstance(message, wire.Probe | wire.Ack):
                told[sender].append((sent // MICROSECOND, message.data.hex()))
    changes: list[list[Change]] = [[] for _ in range(nodes)]
    for node, each in enumerate(told):
        for at, data in sorted(each, key=lambda one: one[0]):
            note(changes[node], at, data[:8])
    return changes


def bands(log: Sequence[Record], nodes: int, end: int) -> Iterator[Change]:
    """The cuts of the network: [from, to, the side of each node (-1: not affected), in words]."""
    since: dict[str, Record] = {}
    for record in (*log, Record(end * MICROSECOND, Kind.HEAL, -1, -1, b"", -1)):
        ended: list[Record] = []
        if record.kind is Kind.HEAL:
            ended, since = [*since.values()], {}
        elif record.kind in {Kind.PARTITION, Kind.CUT, Kind.MEND}:
            name = cut_name(record)
            ended = [since.pop(name)] if name in since else []
            if record.kind is not Kind.MEND:
                since[name] = record
        for began in ended:
            times = [began.at // MICROSECOND, record.at // MICROSECOND]
            yield [*times, sides(began, nodes), fault_words(began)]


def cut_name(record: Record) -> str:
    """The name under which a cut begins or ends."""
    if record.kind is Kind.CUT:
        return str(literal_eval(record.payload.decode())[0])
    return record.payload.decode() if record.kind is Kind.MEND else PARTITION


def sides(record: Record, nodes: int) -> list[int]:
    """For each node its side of a cut: nodes on the same side reach each other, both ways."""
    told = literal_eval(record.payload.decode())
    if record.kind is Kind.PARTITION:
        places = {node: side for side, group in enumerate(told[0]) for node in group}
        return [places.get(node, len(told[0])) for node in range(nodes)]
    cut = {(source, target) for source, targets in told[1] for target in targets}
    touched = sorted({node for way in cut for node in way})
    found: list[list[int]] = []
    for node in touched:
        for side in found:
            if not any((node, other) in cut or (other, node) in cut for other in side):
                side.append(node)
                break
        else:
            found.append([node])
    places = {node: side for side, group in enumerate(found) for node in group}
    return [places.get(node, -1) for node in range(nodes)]


def gaps(log: Sequence[Record], nodes: int, end: int) -> Iterator[Change]:
    """The times when a node was down or paused: [from, to, node, the reason]."""
    close = [Record(end * MICROSECOND, Kind.START, node, -1, b"", -1) for node in range(nodes)]
    since: dict[int, tuple[int, str]] = {}
    for record in (*log, *close):
        at, node = record.at // MICROSECOND, record.node
        way = ENDINGS.get(record.kind) or ("paused" if record.kind is Kind.PAUSE else None)
        if node in since and (way or record.kind in {Kind.START, Kind.RESUME}):
            began, before = since.pop(node)
            yield [began, at, node, before]
        if way:
            since[node] = (at, way)
