"""The arguments of actions, each with a check that refuses impossible values."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, fields
from typing import Any

from coterie.crdt.values import normalise, pack
from coterie.gossip.members.tag_sync import encoded
from coterie.gossip.wire.user_messages import (
    MAX_PAYLOAD,
    MAX_RELAYS,
    MAX_TIMEOUT,
    MAX_TOPIC_BYTES,
    is_topic,
)
from coterie.sim.environment.byzantine import LIES
from coterie.sim.environment.clocks import drift as drift_rate
from coterie.sim.environment.disk import Health
from coterie.sim.environment.event_queue import finite, nanoseconds
from coterie.sim.environment.faults import Faults
from coterie.sim.errors import SimError
from coterie.sim.partitions import SHAPES

MILLISECOND = 1_000_000

MAX_TEXT = 512
"""Bytes of a name or a key of data: enough for any, and few enough to fit when escaped."""

TIMES_MAX = 10_000
"""Events that one step may send. All are sent at one moment."""

SIZE_MAX = 64 * 1024
"""Letters that a step may add to an event, so that it needs many datagrams."""

Check = Callable[[Any, str, set[str]], None]
"""Raises a `SimError` for an impossible argument: (its value, its name, the names of the nodes)."""


@dataclass(frozen=True, slots=True)
class Argument:
    """One argument of an action."""

    check: Check
    required: bool = True


def _number(low: int, high: int = 2**63 - 1) -> Check:
    most = "2**63 - 1" if high == 2**63 - 1 else high

    def check(value: Any, what: str, _: set[str]) -> None:
        if type(value) is not int or not low <= value <= high:
            raise SimError(f"{what} is a number from {low} to {most}, not {value!r}")

    return check


def _one_of(known: Collection[str], kind: str) -> Check:
    def check(value: Any, what: str, _: set[str]) -> None:
        if type(value) is not str or value not in known:
            raise SimError(f"{what}: there is no {kind} {value!r}: {', '.join(known)}")

    return check


def _node(value: Any, what: str, nodes: set[str]) -> None:
    if type(value) is not str or value not in nodes:
        raise SimError(f"{what}: there is no node {value!r}: they are n0 to n{len(nodes) - 1}")


def _groups(value: Any, what: str, nodes: set[str]) -> None:
    if type(value) is not list or not all(type(group) is list for group in value):
        raise SimError(f"{what} is a list of lists of nodes, not {value!r}")
    placed = [name for group in value for name in group]
    for name in placed:
        _node(name, what, nodes)
        if placed.count(name) > 1:
            raise SimError(f"{what}: {name} is in two groups")


def _text(value: Any, what: str, _: set[str]) -> None:
    if type(value) is not str:
        raise SimError(f"{what} is text, not {value!r}")
    try:
        size = len(value.encode())
    except UnicodeEncodeError:  # half a pair, which JSON can write
        raise SimError(f"{what} is text, and {value!r} cannot be encoded") from None
    if size > MAX_TEXT:
        raise SimError(f"{what} is text of at most {MAX_TEXT} bytes, and this has more")


def _flag(value: Any, what: str, _: set[str]) -> None:
    if type(value) is not bool:
        raise SimError(f"{what} is true or false, not {value!r}")


def duration(value: Any, what: str, _: set[str]) -> None:
    """The check of a time that is not negative."""
    nanoseconds(value, what)


def _seconds(value: Any, what: str, _: set[str]) -> None:
    finite(value, f"{what} is a number of seconds")


def _several(value: Any, what: str, nodes: set[str]) -> None:
    if type(value) is not list or len(value) < 2:
        raise SimError(f"{what} is a list of two nodes or more, not {value!r}")
    _groups([value], what, nodes)


def _pairs(value: Any, what: str, nodes: set[str]) -> None:
    if type(value) is not list:
        raise SimError(f"{what} is a list of pairs of nodes, not {value!r}")
    for pair in value:
        if type(pair) is not list or len(pair) != 2:
            raise SimError(f"{what} is a list of pairs of nodes, not of {pair!r}")
        _groups([pair], what, nodes)


def _durations(value: Any, what: str, _: set[str]) -> None:
    if type(value) is not list:
        raise SimError(f"{what} is a list of numbers of seconds, not {value!r}")
    for each in value:
        nanoseconds(each, what)


def _rate(value: Any, _what: str, _: set[str]) -> None:
    drift_rate(value)


def _value(value: Any, what: str, _: set[str]) -> None:
    try:
        normalise(value)
    except (TypeError, ValueError) as error:
        raise SimError(f"{what} is plain data: {error}") from None


def _table(value: Any, what: str, nodes: set[str]) -> None:
    if type(value) is not dict or not all(type(key) is str for key in value):
        raise SimError(f"{what} is a table of texts, not {value!r}")
    for key in value:
        _text(key, f"a key of {what}", nodes)
    _value(value, what, nodes)


# Events, queries and tags.


def _topic(value: Any, what: str, nodes: set[str]) -> None:
    _text(value, what, nodes)
    if not is_topic(value):
        raise SimError(f"{what} is a topic: text of 1 to {MAX_TOPIC_BYTES} bytes, not {value!r}")


def _payload(value: Any, what: str, nodes: set[str]) -> None:
    _value(value, what, nodes)
    # A query to some nodes carries their names beside its payload.
    most = MAX_PAYLOAD // 2
    if len(pack(normalise(value))) > most:
        raise SimError(f"{what} has more than {most} bytes")


def _timeout(value: Any, what: str, _: set[str]) -> None:
    if not 1 <= nanoseconds(value, what) // MILLISECOND <= MAX_TIMEOUT:
        raise SimError(f"{what} is 0.001 to {MAX_TIMEOUT // 1000} seconds, not {value!r}")


def _nodes(value: Any, what: str, nodes: set[str]) -> None:
    if type(value) is not list:
        raise SimError(f"{what} is a list of nodes, not {value!r}")
    _groups([value], what, nodes)


def _tags(value: Any, what: str, nodes: set[str]) -> None:
    _table(value, what, nodes)
    if not all(type(text) is str for text in value.values()):
        raise SimError(f"{what} is a table of texts, not {value!r}")
    try:
        encoded(value)
    except ValueError as error:
        raise SimError(f"{what}: {error}") from None


def parts_of(record: type[Faults | Health]) -> dict[str, Any]:
    """An argument for each field of this record, checked by the record itself."""

    def part(name: str) -> Argument:
        def check(value: Any, _what: str, _: set[str]) -> None:
            record(**{name: value})

        return Argument(check, required=False)

    return {each.name: part(each.name) for each in fields(record)}


CHECKS: Mapping[str, Check] = {
    name: check
    for names, check in {
        "node a b to clone about accuser who": _node,
        "nodes": _several,
        "only": _nodes,
        "groups": _groups,
        "pairs": _pairs,
        "name visitor snapshot path source target entry element key secret hostname zone": _text,
        "topic": _topic,
        "payload": _payload,
        "tags": _tags,
        "value": _value,
        "entries": _table,
        "power lose_disk monotonic forwarded one_way decline exact regret": _flag,
        "refuses majority diskless late expects_all": _flag,
        "seconds": _seconds,
        "flap think handover": duration,
        "arrives": _durations,
        "timeout per": _timeout,
        "rate": _rate,
        "amount": _number(0),
        "inbox records memory_limit": _number(1),
        "relays": _number(0, MAX_RELAYS),
        "times": _number(1, TIMES_MAX),
        "size": _number(1, SIZE_MAX),
        "shape": _one_of(SHAPES, "shape"),
        "address": _one_of(("configured", "guessed", "dual", "translated"), "address"),
        "what": _one_of(LIES, "lie"),
        "verb": _one_of(("put", "get", "list", "delete"), "verb"),
    }.items()
    for name in names.split()
}
"""The check of each argument, by its name."""

WORDS = frozenset({_text, _topic, _tags, _payload})
"""The checks of a user's own text, in which "n1" names no node."""
