"""The atomic operations of sharded maps, which read an entry and write it in one step."""

from enum import IntEnum
from typing import Any, NamedTuple

from coterie.crdt.core.values import pack, unpack

INTEGERS = range(-(2**63), 2**63)
"""The values that `Operation.INCREMENT` can produce."""


class Operation(IntEnum):
    """What a write does. The numbers are part of the wire format."""

    PUT = 0
    """Store the value, or delete the entry, whatever its state."""
    ADD = 1
    """Store the value if the key does not exist. The result is whether it was stored."""
    INCREMENT = 2
    """Add the value to an integer. The result is the sum, or None if there is no such integer."""
    TOUCH = 3
    """Set the TTL of an existing entry. The result is whether the entry exists."""
    REPLACE = 4
    """Store the value if the entry has the expected value. The result is whether it did."""


class Outcome(NamedTuple):
    """The effect of an atomic operation."""

    result: Any
    value: bytes | None = None
    """The encoded value to write, or None if the entry stays as it is."""
    keeps_expiry: bool = False


NOT_APPLIED = Outcome(result=False)


def apply(operation: Operation, value: bytes, expected: bytes, current: bytes | None) -> Outcome:
    """Compute the effect of an atomic `operation`.

    Args:
        operation: The operation, which must not be `Operation.PUT`.
        value: The encoded argument.
        expected: The encoded value that `Operation.REPLACE` requires.
        current: The encoded value of the entry, or None if it does not exist.
    """
    if operation == Operation.ADD:
        return Outcome(result=True, value=value) if current is None else NOT_APPLIED
    if operation == Operation.TOUCH:
        return Outcome(current is not None, current)
    if operation == Operation.REPLACE:
        replaced = Outcome(result=True, value=value, keeps_expiry=True)
        return replaced if current == expected else NOT_APPLIED
    number = None if current is None else unpack(current)
    amount = unpack(value)
    if type(number) is not int or type(amount) is not int or number + amount not in INTEGERS:
        return Outcome(None)
    return Outcome(number + amount, pack(number + amount), keeps_expiry=True)
