"""Plain data as messages, and back."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from coterie.agent.grpc.descriptors import messages
from coterie.agent.grpc.framing import Failure, Status
from coterie.crdt.values import element_to_key
from coterie.node.json_values import plain_key

v1 = messages("coterie.proto")

INT_MAX = 2**63 - 1

LEVELS_MAX = 30
"""Values within values that clients can read: they take 100 levels of messages, and a map has three
for each of its own.
"""


def to_message(value: Any) -> Any:
    """A replicated value as a `Value`."""
    message = v1.Value()
    fill(message, value)
    return message


def fill(message: Any, value: Any, levels: int = LEVELS_MAX) -> None:
    """Make an empty `Value` stand for this value. What lies within it is not copied."""
    if not levels:
        text = f"a value is nested in more than {LEVELS_MAX} levels, which gRPC clients cannot read"
        raise Failure(Status.FAILED_PRECONDITION, text)
    match value:
        case None:
            message.SetInParent()
        case bool():
            message.bool_value = value
        case int() if value > INT_MAX:
            message.uint_value = value
        case int():
            message.int_value = value
        case float():
            message.double_value = value
        case str():
            message.string_value = value
        case bytes():
            message.bytes_value = value
        case Mapping():
            message.map_value.SetInParent()
            for key, item in value.items():
                fill(message.map_value.entries[plain_key(key)], item, levels - 1)
        case _:
            message.list_value.SetInParent()
            for item in sorted(value, key=element_to_key) if type(value) is frozenset else value:
                fill(message.list_value.values.add(), item, levels - 1)


def from_message(message: Any) -> Any:
    """What a `Value` stands for."""
    kind = message.WhichOneof("kind")
    if kind is None:
        return None
    value = getattr(message, kind)
    if kind == "list_value":
        return [from_message(item) for item in value.values]
    if kind == "map_value":
        return {key: from_message(item) for key, item in value.entries.items()}
    return value
