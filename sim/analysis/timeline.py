"""The timeline of a failure: the last events of the members concerned, in sentences.

A failure is one line: the invariant in words, the time, the node, and the command that replays it.
The timeline under it is made from the log of the run. Datagrams are opened with the key of the run,
and described by their messages.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest
from typing import Any

from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.messages import Delta, Join, Message, Probe, ProbeRequest
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.trace import NOBODY, Kind, Record
from coterie.sim.environment.wiretap import Wiretap
from coterie.sim.errors import InvariantViolation

LINES = 20
"""Events in a timeline, unless another number is asked for: about a screen."""

DULL = frozenset({Kind.WAKE, Kind.PERSIST})
"""Kinds that timelines leave out: the effects of a timer appear as datagrams and events."""

ARRIVES = {
    Kind.DELIVER: "",
    Kind.REFUSE: "refused, no process there",
    Kind.VANISH: "vanished at the host",
}
"""What happens to a datagram at its host."""


def failure(violation: InvariantViolation, replay: str) -> str:
    """One line: the invariant, where and when it broke, the details, and how to replay it."""
    return (
        f"{violation.invariant} is broken at {violation.node}, {violation.time:.3f} s: "
        f"{violation.words}; seen: {violation.detail}; replay: {replay}"
    )


def told(
    log: Sequence[Record], wiretap: Wiretap, violation: InvariantViolation, lines: int = LINES
) -> list[str]:
    """The last events before a violation, at the members concerned; all of them for 0 lines."""
    until, reader = round(violation.time * SECOND), Reader(wiretap)
    events = list(concerning(log, concerned(violation), until))
    return [reader.sentence(record) for record in events[-lines:]]


def concerned(violation: InvariantViolation) -> set[int]:
    """The node that broke an invariant, and those that the details name."""
    words = f"{violation.node} {violation.detail}"
    return {int(number) for number in re.findall(r"\bn(\d+)\b", words)}


def concerning(log: Iterable[Record], nodes: set[int], until: int) -> Iterator[Record]:
    """The events of these nodes and of the whole network, up to a moment.

    Of datagrams, only those between these nodes; for a single node, all of its own.
    """
    for record in log:
        if record.at > until:
            return
        if record.kind in DULL:
            continue
        ends = {record.node, record.peer} - {NOBODY}
        if not ends or ends <= nodes or (len(nodes) == 1 and ends & nodes):
            yield record


class Reader:
    """Turns the events of one run into sentences."""

    def __init__(self, wiretap: Wiretap) -> None:
        self._wiretap = wiretap

    def sentence(self, record: Record) -> str:
        """One event, with its time in virtual seconds."""
        return f"{record.at / SECOND:.3f} s {self._words(record)}"

    def holds(self, datagram: bytes) -> str:
        """The messages in a datagram, in words."""
        try:
            messages = self._wiretap.open(datagram).messages
        except Dropped as dropped:
            return f"{len(datagram)} bytes that do not open ({dropped.reason})"
        kinds = [_message(message) for message in messages]
        return ", ".join(dict.fromkeys(kinds)) or "nothing"

    def _words(self, record: Record) -> str:
        node, peer, kind = f"n{record.node}", f"n{record.peer}", record.kind
        if kind in ARRIVES:
            fate = f" ({ARRIVES[kind]})" if ARRIVES[kind] else ""
            return f"{node} ← {peer} {self.holds(record.payload)}{fate}"
        if kind is Kind.LOSE:
            target = "an address that no host has" if record.peer == NOBODY else peer
            return f"{node} → {target} {self.holds(record.payload)}, lost"
        if kind is Kind.MEMBER:
            return f"{node}: {record.payload.decode()}"
        where = "the network" if record.node == NOBODY else node
        if record.peer != NOBODY:
            where += f" → {peer}"
        if kind.words:
            return f"{where}: {kind.words}"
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
        said = ", ".join(
            f"{claim.name} {claim.state.name.lower()} {claim.incarnation}" for claim in claims[:3]
        )
        return f"{_name(message)} ({said}{', …' if len(claims) > 3 else ''})"
    return _name(message)


def _name(message: Message) -> str:
    """`ProbeRequest` as `probe request`."""
    return re.sub(r"(?<=.)([A-Z])", r" \1", type(message).__name__).lower()


def _payload(payload: bytes) -> str:
    """The payload of a record, if it is text; its size otherwise."""
    try:
        text = payload.decode()
    except UnicodeDecodeError:
        return f"({len(payload)} bytes)"
    return text if text.isprintable() else f"({len(payload)} bytes)"


BEFORE = 10
"""Default number of events that are shown before the difference."""


def first_difference(a: Sequence[Record], b: Sequence[Record]) -> int | None:
    """The index of the first event that differs between the logs; None when they are equal.

    The field `cause` is not compared, as it is not part of the trace hash either.
    """
    for place, (one, other) in enumerate(zip_longest(a, b)):
        if one is None or other is None or one[:-1] != other[:-1]:
            return place
    return None


def around(log: Sequence[Record], place: int, wiretap: Wiretap, before: int = BEFORE) -> list[str]:
    """The event at an index, marked, after the events before it, in words."""
    reader = Reader(wiretap)
    lines = [
        f"  {index:>8} {reader.sentence(log[index])}"
        for index in range(max(0, place - before), min(place, len(log)))
    ]
    here = reader.sentence(log[place]) if place < len(log) else "the run has ended"
    return [*lines, f"> {place:>8} {here}"]
