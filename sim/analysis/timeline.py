"""Formats invariant violations and the events that led up to them.

The timeline comes from the run's log. Datagrams are decrypted with the run's key and described by
the messages that they contain.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest

from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.messages import Delta, Join, Message, Probe, ProbeRequest
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.trace import NO_INDEX, Kind, Record
from coterie.sim.environment.wiretap import Wiretap
from coterie.sim.errors import InvariantViolation, format_violation

TIMELINE_LINES = 20
"""Default number of events in a timeline, about one screen."""

DIFF_CONTEXT_LINES = 10
"""Default number of events that are shown before the first difference between two runs."""

MAX_LISTED_CLAIMS = 3

HIDDEN_KINDS = frozenset({Kind.WAKE, Kind.PERSIST})
"""Event kinds omitted from timelines. A timer's effects appear as datagrams and events."""

ARRIVAL_SUFFIXES = {
    Kind.DELIVER: "",
    Kind.REFUSE: " (refused, no process there)",
    Kind.VANISH: " (vanished at the host)",
}


def format_failure(violation: InvariantViolation, replay: str) -> str:
    """Format `violation` and the `replay` command on one line."""
    where = f" on {violation.node} at {violation.time:.3f} s"
    return format_violation(violation.invariant, violation.words, violation.detail, where, replay)


def format_timeline(
    log: Sequence[Record],
    wiretap: Wiretap,
    violation: InvariantViolation,
    lines: int = TIMELINE_LINES,
) -> list[str]:
    """Describe the last `lines` events at the nodes involved in `violation` (0 for all events)."""
    formatter = EventFormatter(wiretap)
    events = list(relevant_events(log, involved_nodes(violation), round(violation.time * SECOND)))
    return [formatter.format_event(record) for record in events[-lines:]]


def involved_nodes(violation: InvariantViolation) -> set[int]:
    """Return the indexes of the violating node and of the nodes named in the details."""
    mentions = re.findall(r"\bn(\d+)\b", f"{violation.node} {violation.detail}")
    return {int(index) for index in mentions}


def relevant_events(log: Iterable[Record], nodes: set[int], until: int) -> Iterator[Record]:
    """Yield the events of `nodes`, and network-wide events, up to time `until`.

    Only datagrams between `nodes` are included. For a single node, all its datagrams are included.
    """
    for record in log:
        if record.at > until:
            return
        if record.kind in HIDDEN_KINDS:
            continue
        endpoints = {record.node, record.peer} - {NO_INDEX}
        if not endpoints or endpoints <= nodes or (len(nodes) == 1 and endpoints & nodes):
            yield record


class EventFormatter:
    """Formats the events of a run as text."""

    def __init__(self, wiretap: Wiretap) -> None:
        self._wiretap = wiretap

    def format_event(self, record: Record) -> str:
        """Describe `record`, prefixed with its time in virtual seconds."""
        return f"{record.at / SECOND:.3f} s {self._describe(record)}"

    def format_datagram(self, datagram: bytes) -> str:
        """Describe the messages in `datagram`."""
        try:
            messages = self._wiretap.open(datagram).messages
        except Dropped as dropped:
            return f"{len(datagram)} bytes that cannot be decrypted ({dropped.reason})"
        return ", ".join(dict.fromkeys(map(_format_message, messages))) or "nothing"

    def _describe(self, record: Record) -> str:
        node = f"n{record.node}"
        peer = f"n{record.peer}"
        kind = record.kind
        if kind in ARRIVAL_SUFFIXES:
            return f"{node} ← {peer} {self.format_datagram(record.payload)}{ARRIVAL_SUFFIXES[kind]}"
        if kind is Kind.LOSE:
            target = "an unassigned address" if record.peer == NO_INDEX else peer
            return f"{node} → {target} {self.format_datagram(record.payload)}, lost"
        if kind is Kind.MEMBER:
            return f"{node}: {record.payload.decode()}"
        subject = "the network" if record.node == NO_INDEX else node
        if record.peer != NO_INDEX:
            subject += f" → {peer}"
        if kind.description:
            return f"{subject}: {kind.description}"
        kind_name = kind.name.lower().replace("_", " ")
        return f"{subject}: {kind_name} {_format_payload(record.payload)}".rstrip()


def _format_message(message: Message) -> str:
    match message:
        case Probe(target=target) | ProbeRequest(target=target):
            return f"{_message_type(message)} of {target}"
        case Delta(end=end):
            return "last delta" if end else "delta"
        case Join(claim=claim):
            return f"join of {claim.name}"
    claims = getattr(message, "claims", ())
    if not claims:
        return _message_type(message)
    listed = [f"{claim.name} {claim.state.name.lower()} {claim.incarnation}" for claim in claims]
    if len(listed) > MAX_LISTED_CLAIMS:
        listed[MAX_LISTED_CLAIMS:] = ["…"]
    return f"{_message_type(message)} ({', '.join(listed)})"


def _message_type(message: Message) -> str:
    """Return the message type in lower-case words, such as `probe request`."""
    return re.sub(r"(?<=.)([A-Z])", r" \1", type(message).__name__).lower()


def _format_payload(payload: bytes) -> str:
    """Return `payload` as text if it is printable, and its size otherwise."""
    try:
        text = payload.decode()
    except UnicodeDecodeError:
        return f"({len(payload)} bytes)"
    return text if text.isprintable() else f"({len(payload)} bytes)"


def first_difference(a: Sequence[Record], b: Sequence[Record]) -> int | None:
    """Return the index of the first event that differs, or None if the logs are equal.

    The `cause` field is ignored because it is not part of the trace hash.
    """
    for position, (left, right) in enumerate(zip_longest(a, b)):
        if left is None or right is None or left._replace(cause=right.cause) != right:
            return position
    return None


def format_difference(
    log: Sequence[Record], position: int, wiretap: Wiretap, before: int = DIFF_CONTEXT_LINES
) -> list[str]:
    """Describe the event at `position`, marked with ">", and up to `before` preceding events."""
    describe = EventFormatter(wiretap).format_event
    preceding = range(max(0, position - before), min(position, len(log)))
    lines = [f"  {index:>8} {describe(log[index])}" for index in preceding]
    marked = describe(log[position]) if position < len(log) else "the run has ended"
    return [*lines, f"> {position:>8} {marked}"]
