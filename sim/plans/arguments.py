"""The argument types of plan actions.

An action annotates each parameter with one of the types at the end of this module, or with `str` or
`bool`. The type carries the function that validates the argument.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, fields
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin

from coterie.crdt.core.values import normalise, pack
from coterie.gossip.members.tag_sync import encode_tags
from coterie.gossip.wire.user_messages import (
    MAX_PAYLOAD,
    MAX_RELAYS,
    MAX_TIMEOUT_MS,
    MAX_TOPIC_BYTES,
    is_topic,
)
from coterie.sim.environment.byzantine import LIES
from coterie.sim.environment.clocks import drift as drift_rate
from coterie.sim.environment.disk import Health
from coterie.sim.environment.event_queue import check_finite, nanoseconds
from coterie.sim.environment.faults import Faults
from coterie.sim.errors import SimError
from coterie.sim.partitions import SHAPES
from coterie.sim.value_paths import TYPES_BY_NAME

MILLISECOND = 1_000_000

MAX_STRING_BYTES = 512
"""The maximum size of a name or a key. Generous, but small enough to fit when escaped."""

MAX_EVENTS_PER_STEP = 10_000
"""The maximum number of events that a step may send. All are sent at the same instant."""

MAX_PADDING_CHARS = 64 * 1024
"""The maximum padding that a step may add to an event, to make the event span many datagrams."""

Check = Callable[[Any, str, set[str]], None]
"""Takes (value, label for error messages, node names), and raises `SimError` if invalid."""


@dataclass(frozen=True, slots=True)
class Argument:
    """The validator of an action's argument, and whether the argument is required."""

    check: Check
    required: bool = True


def _integer_between(low: int, high: int = 2**63 - 1) -> Check:
    high_text = "2**63 - 1" if high == 2**63 - 1 else high

    def check(value: Any, label: str, _: set[str]) -> None:
        if type(value) is not int or not low <= value <= high:
            raise SimError(f"{label} must be an integer from {low} to {high_text}, got {value!r}")

    return check


def _one_of(known: Collection[str], noun: str) -> Check:
    def check(value: Any, label: str, _: set[str]) -> None:
        if type(value) is not str or value not in known:
            raise SimError(f"{label}: unknown {noun} {value!r}; expected one of {', '.join(known)}")

    return check


def _node(value: Any, label: str, nodes: set[str]) -> None:
    if type(value) is not str or value not in nodes:
        raise SimError(
            f"{label}: there is no node {value!r}: the nodes are n0 to n{len(nodes) - 1}"
        )


def _groups(value: Any, label: str, nodes: set[str]) -> None:
    if type(value) is not list or not all(type(group) is list for group in value):
        raise SimError(f"{label} must be a list of lists of nodes, got {value!r}")
    names = [name for group in value for name in group]
    for name in names:
        _node(name, label, nodes)
        if names.count(name) > 1:
            raise SimError(f"{label}: {name} is in two groups")


def _string(value: Any, label: str, _: set[str]) -> None:
    if type(value) is not str:
        raise SimError(f"{label} must be a string, got {value!r}")
    try:
        size = len(value.encode())
    except UnicodeEncodeError:  # JSON can represent a lone surrogate.
        raise SimError(f"{label}: {value!r} cannot be encoded as UTF-8") from None
    if size > MAX_STRING_BYTES:
        raise SimError(f"{label} must be at most {MAX_STRING_BYTES} bytes long, got {size}")


def _boolean(value: Any, label: str, _: set[str]) -> None:
    if type(value) is not bool:
        raise SimError(f"{label} must be true or false, got {value!r}")


def _duration(value: Any, label: str, _: set[str]) -> None:
    nanoseconds(value, label)


def _signed_seconds(value: Any, label: str, _: set[str]) -> None:
    check_finite(value, f"{label} must be a number of seconds")


def _nodes(value: Any, label: str, nodes: set[str]) -> None:
    if type(value) is not list:
        raise SimError(f"{label} must be a list of nodes, got {value!r}")
    _groups([value], label, nodes)


def _two_or_more_nodes(value: Any, label: str, nodes: set[str]) -> None:
    if type(value) is not list or len(value) < 2:
        raise SimError(f"{label} must be a list of at least two nodes, got {value!r}")
    _groups([value], label, nodes)


def _pairs(value: Any, label: str, nodes: set[str]) -> None:
    if type(value) is not list:
        raise SimError(f"{label} must be a list of pairs of nodes, got {value!r}")
    for pair in value:
        if type(pair) is not list or len(pair) != 2:
            raise SimError(f"{label} must contain only pairs of nodes, got {pair!r}")
        _groups([pair], label, nodes)


def _durations(value: Any, label: str, _: set[str]) -> None:
    if type(value) is not list:
        raise SimError(f"{label} must be a list of durations in seconds, got {value!r}")
    for item in value:
        nanoseconds(item, label)


def _drift_rate(value: Any, _label: str, _: set[str]) -> None:
    drift_rate(value)


def _plain_data(value: Any, label: str, _: set[str]) -> None:
    try:
        normalise(value)
    except (TypeError, ValueError) as error:
        raise SimError(f"{label} must be plain data: {error}") from None


def _table(value: Any, label: str, nodes: set[str]) -> None:
    if type(value) is not dict or not all(type(key) is str for key in value):
        raise SimError(f"{label} must be a table with string keys, got {value!r}")
    for key in value:
        _string(key, f"a key of {label}", nodes)
    _plain_data(value, label, nodes)


def _topic(value: Any, label: str, nodes: set[str]) -> None:
    _string(value, label, nodes)
    if not is_topic(value):
        raise SimError(f"{label} must be a string of 1 to {MAX_TOPIC_BYTES} bytes, got {value!r}")


def _payload(value: Any, label: str, nodes: set[str]) -> None:
    _plain_data(value, label, nodes)
    # Reserve space for the node names that a filtered query carries with its payload.
    max_bytes = MAX_PAYLOAD // 2
    if len(pack(normalise(value))) > max_bytes:
        raise SimError(f"{label} must be at most {max_bytes} bytes when encoded")


def _timeout(value: Any, label: str, _: set[str]) -> None:
    if not 1 <= nanoseconds(value, label) // MILLISECOND <= MAX_TIMEOUT_MS:
        raise SimError(f"{label} must be 0.001 to {MAX_TIMEOUT_MS // 1000} seconds, got {value!r}")


def _tags(value: Any, label: str, nodes: set[str]) -> None:
    _table(value, label, nodes)
    if not all(type(text) is str for text in value.values()):
        raise SimError(f"{label} must be a table of strings, got {value!r}")
    try:
        encode_tags(value)
    except ValueError as error:
        raise SimError(f"{label}: {error}") from None


def _stock_changes(value: Any, label: str, nodes: set[str]) -> None:
    if type(value) is not list or not value:
        raise SimError(f"{label} must be a list of changes, got {value!r}")
    for change in value:
        match change:
            case ["drop", name]:
                _string(name, f"a name in {label}", nodes)
            case ["increment" | "decrement" | "count", name, amount]:
                _string(name, f"a name in {label}", nodes)
                _integer_between(1)(amount, f"an amount in {label}", nodes)
            case _:
                expected = '["drop", NAME] or ["increment" | "decrement" | "count", NAME, AMOUNT]'
                raise SimError(f"each of the {label} must be {expected}, got {change!r}")


def field_arguments(settings: type[Faults | Health]) -> dict[str, Argument]:
    """Return an optional argument for each field of `settings`, validated by its constructor."""

    def argument_for(name: str) -> Argument:
        def check(value: Any, _label: str, _: set[str]) -> None:
            settings(**{name: value})

        return Argument(check, required=False)

    return {field.name: argument_for(field.name) for field in fields(settings)}


def argument_of(annotation: Any, *, required: bool = True) -> Argument:
    """Return the argument that `annotation` declares. Raise `TypeError` if it has no validator."""
    if get_origin(annotation) in (Union, UnionType):
        # In `X | None`, None is only the default. A plan cannot pass it.
        annotation, _ = get_args(annotation)
    if get_origin(annotation) is Annotated:
        return Argument(get_args(annotation)[1], required)
    if annotation not in (str, bool):
        raise TypeError(f"{annotation!r} has no validator; use a type from {__name__}")
    return Argument(_string if annotation is str else _boolean, required)


NodeName = Annotated[str, _node]
NodeNames = Annotated[Sequence[str], _nodes]
TwoOrMoreNodes = Annotated[Sequence[str], _two_or_more_nodes]
NodeGroups = Annotated[list[list[str]], _groups]
NodePairs = Annotated[list[list[str]], _pairs]
Topic = Annotated[str, _topic]
Payload = Annotated[object, _payload]
Tags = Annotated[dict[str, str], _tags]
PlainData = Annotated[object, _plain_data]
Table = Annotated[dict[str, object], _table]
StockChanges = Annotated[list[list[Any]], _stock_changes]
SignedSeconds = Annotated[float, _signed_seconds]
Duration = Annotated[float, _duration]
Durations = Annotated[Sequence[float], _durations]
Timeout = Annotated[float, _timeout]
DriftRate = Annotated[float, _drift_rate]
Amount = Annotated[int, _integer_between(0)]
PositiveInt = Annotated[int, _integer_between(1)]
RelayCount = Annotated[int, _integer_between(0, MAX_RELAYS)]
RepeatCount = Annotated[int, _integer_between(1, MAX_EVENTS_PER_STEP)]
PaddingSize = Annotated[int, _integer_between(1, MAX_PADDING_CHARS)]
ShapeName = Annotated[str, _one_of(SHAPES, "shape")]
AddressMode = Annotated[
    str, _one_of(("configured", "guessed", "dual", "translated", "rejecting"), "address")
]
TypeName = Annotated[str, _one_of(TYPES_BY_NAME, "type")]
LieName = Annotated[str, _one_of(LIES, "lie")]
ShardedVerb = Annotated[str, _one_of(("put", "get", "list", "delete", "increment"), "verb")]

FREE_TEXT_CHECKS = frozenset({_string, _topic, _tags, _payload})
"""The validators of free-form text, in which a string such as "n1" does not refer to a node."""
