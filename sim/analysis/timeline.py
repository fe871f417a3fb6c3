"""Formats invariant violations and the events that led up to them.

A violation is reported on one line with the invariant, the time, the node and the replay command.
The timeline below it comes from the run's log. Datagrams are decrypted with the run's key and
described by the messages they contain.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest
from typing import Any

from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.messages import Delta, Join, Message, Probe, ProbeRequest
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.trace import NO_INDEX, Kind, Record
from coterie.sim.environment.wiretap import Wiretap
from coterie.sim.errors import InvariantViolation

LINES = 20
"""Default number of events in a timeline, about one screen."""

HIDDEN_KINDS = frozenset({Kind.WAKE, Kind.PERSIST})
"""Event kinds omitted from timelines. A timer's effects appear as datagrams and events."""

ARRIVAL_OUTCOMES = {
    Kind.DELIVER: "",
    Kind.REFUSE: "refused, no process there",
    Kind.VANISH: "vanished at the host",
}
"""Description of each possible outcome of a datagram at its destination host."""


def failure(violation: InvariantViolation, replay: str) -> str:
    """Format `violation` and the `replay` command on one line."""
    return (
        f"{violation.invariant} is broken at {violation.node}, {violation.time:.3f} s: "
        f"{violation.words}; seen: {violation.detail}; replay: {replay}"
    )


def format_timeline(
    log: Sequence[Record], wiretap: Wiretap, violation: InvariantViolation, lines: int = LINES
) -> list[str]:
    """Describe the last `lines` events at the nodes involved in `violation` (0 for all events)."""
    until, reader = round(violation.time * SECOND), EventFormatter(wiretap)
    events = list(relevant_events(log, involved_nodes(violation), until))
    return [reader.sentence(record) for record in events[-lines:]]


def involved_nodes(violation: InvariantViolation) -> set[int]:
    """Return the indexes of the violating node and of the nodes named in the details."""
    words = f"{violation.node} {violation.detail}"
    return {int(number) for number in re.findall(r"\bn(\d+)\b", words)}


def relevant_events(log: Iterable[Record], nodes: set[int], until: int) -> Iterator[Record]:
    """Yield the events of `nodes`, and network-wide events, up to time `until`.

    Only datagrams between `nodes` are included. For a single node, all its datagrams are included.
    """
    for record in log:
        if record.at > until:
            return
        if record.kind in HIDDEN_KINDS:
            continue
        ends = {record.node, record.peer} - {NO_INDEX}
        if not ends or ends <= nodes or (len(nodes) == 1 and ends & nodes):
            yield record


class EventFormatter:
    """Formats the events of a run as text."""

    def __init__(self, wiretap: Wiretap) -> None:
        self._wiretap = wiretap

    def sentence(self, record: Record) -> str:
        """Describe `record`, prefixed with its time in virtual seconds."""
        return f"{record.at / SECOND:.3f} s {self._describe(record)}"

    def holds(self, datagram: bytes) -> str:
        """Describe the messages in `datagram`."""
        try:
            messages = self._wiretap.open(datagram).messages
        except Dropped as dropped:
            return f"{len(datagram)} bytes that cannot be decrypted ({dropped.reason})"
        kinds = [_message(message) for message in messages]
        return ", ".join(dict.fromkeys(kinds)) or "nothing"

    def _describe(self, record: Record) -> str:
        node, peer, kind = f"n{record.node}", f"n{record.peer}", record.kind
        if kind in ARRIVAL_OUTCOMES:
            fate = f" ({ARRIVAL_OUTCOMES[kind]})" if ARRIVAL_OUTCOMES[kind] else ""
            return f"{node} ← {peer} {self.holds(record.payload)}{fate}"
        if kind is Kind.LOSE:
            target = "an unassigned address" if record.peer == NO_INDEX else peer
            return f"{node} → {target} {self.holds(record.payload)}, lost"
        if kind is Kind.MEMBER:
            return f"{node}: {record.payload.decode()}"
        where = "the network" if record.node == NO_INDEX else node
        if record.peer != NO_INDEX:
            where += f" → {peer}"
        if kind.description:
            return f"{where}: {kind.description}"
        what = kind.name.lower().replace("_", " ")
        return f"{where}: {what} {_payload(record.payload)}".rstrip()


def _message(message: Message) -> str:
    match message:
        case Probe(target=target) | ProbeRequest(target=target):
            return f"{_name(message)} of {target}"
        case Delta(end=end):
            return "delta" if not end else "last delta"
        case Join(claim=claim):
            return f"join of {claim.name}"
    claims: Any = getattr(message, "claims", None)
    if claims:
        summary = ", ".join(
            f"{claim.name} {claim.state.name.lower()} {claim.incarnation}" for claim in claims[:3]
        )
        return f"{_name(message)} ({summary}{', …' if len(claims) > 3 else ''})"
    return _name(message)


def _name(message: Message) -> str:
    """Return the message type in lower-case words, such as `probe request`."""
    return re.sub(r"(?<=.)([A-Z])", r" \1", type(message).__name__).lower()


def _payload(payload: bytes) -> str:
    """Return `payload` as text if it is printable, and its size otherwise."""
    try:
        text = payload.decode()
    except UnicodeDecodeError:
        return f"({len(payload)} bytes)"
    return text if text.isprintable() else f"({len(payload)} bytes)"


BEFORE = 10
"""Default number of events that are shown before the difference."""


def first_difference(a: Sequence[Record], b: Sequence[Record]) -> int | None:
    """Return the index of the first event that differs, or None if the logs are equal.

    The `cause` field is ignored because it is not part of the trace hash.
    """
    for position, (one, other) in enumerate(zip_longest(a, b)):
        if one is None or other is None or one[:-1] != other[:-1]:
            return position
    return None


def around(
    log: Sequence[Record], position: int, wiretap: Wiretap, before: int = BEFORE
) -> list[str]:
    """Describe the event at `position`, marked with ">", and up to `before` preceding events."""
    reader = EventFormatter(wiretap)
    lines = [
        f"  {index:>8} {reader.sentence(log[index])}"
        for index in range(max(0, position - before), min(position, len(log)))
    ]
    here = reader.sentence(log[position]) if position < len(log) else "the run has ended"
    return [*lines, f"> {position:>8} {here}"]
