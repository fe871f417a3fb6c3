"""Exceptions raised by replicated values. An operation that raises leaves the value unchanged."""


class CrdtError(Exception):
    """Base class for CRDT errors.

    Raised when an argument or received data is malformed or has the wrong CRDT type, or when a name
    is already in use with a different type.
    """


class InsufficientRights(CrdtError):  # noqa: N818  # part of the public API
    """A decrement or transfer exceeds this replica's rights in a `BoundedCounter`."""


class OverLimit(CrdtError, ValueError):  # noqa: N818  # part of the public API
    """A write exceeds one of the node's configured limits, or the node is full."""


class StoreFull(OverLimit):
    """An otherwise valid write was rejected because the node has no capacity left."""


class OutOfRange(CrdtError, ValueError):  # noqa: N818  # part of the public API
    """An amount, total, timestamp or dot counter is too large for the wire format."""


class WritersAbsent(CrdtError):  # noqa: N818
    """A counter cannot be removed, because a member that is out of reach may still change it."""
