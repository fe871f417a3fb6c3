"""Defines and parses the requests and responses of a write to a sharded map.

The originator sends a `WriteRequest` to the executor, which applies it and sends a
`ReplicateRequest` to the other replicas.

The originator chooses the write's timestamp. If the key has a later write, or the timestamp is so
old that the request may be a delayed copy, the response is `SUPERSEDED`, and the originator must
retry with a later timestamp. The executor may keep a large value, so that the retry can omit it.

An atomic operation, such as an increment, depends on the current value, so a retry must not apply
it again. A record of the operation is therefore replicated with its write. An entry can also reach
a member without that record, so the request has a fence. An executor that lacks the record of any
write since the fence responds with `UNCERTAIN`.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from coterie.crdt.core.fragment import Fragment
from coterie.crdt.core.keys import decode_key
from coterie.crdt.types.shard import decode_fragment

from .fields import MAX_EXPIRY, parse_array, parse_as, parse_int, parse_result, parse_value
from .operation_history import AppliedOperation
from .operations import Operation
from .shard_numbers import check_shard_id

# The response to a write starts with one of these outcomes.
STORED = 1
"""Followed by the write's dot (a writer and a counter), the result of an atomic operation, and
optionally the time for which the originator should wait for replicas that serve reads but have not
confirmed the write yet.
"""
SUPERSEDED = 2
"""Followed by the timestamp for a retry to exceed, and optionally whether the value was kept."""
STORE_FULL = 3
"""Followed by the reason."""
UNCERTAIN = 4
"""This executor has not applied the atomic operation, and cannot tell whether another one has.
Followed by the entry's timestamp.
"""

NO_DOT = "", 0
"""The dot in a `STORED` response if this request has written nothing."""


class WriteRequest(NamedTuple):
    """The arguments of a `RequestType.PUT` request. The field order is part of the wire format."""

    shard: int
    key: bytes
    value: bytes | None
    """The encoded value, b"" for a delete, or None to use the kept value."""
    expires_at: int
    """The expiry time by the originator's clock, in tenths of a second, or 0 for no TTL."""
    stamp: int
    required_acks: int
    """The number of members that must confirm the write."""
    ttl: int = 0
    """The TTL in nanoseconds, or 0 if `expires_at` is to be used as it is."""
    id: str = ""
    """Identifies the write across retries."""
    operation: int = Operation.PUT.value
    expected: bytes = b""
    """The encoded value that `Operation.REPLACE` requires."""
    fence: int = 0
    """The lowest timestamp with which an attempt may have applied an atomic operation."""
    holders: Sequence[str] = ()
    """For an atomic operation, the holders that the originator considers alive."""


class ReplicateRequest(NamedTuple):
    """The arguments of a `RequestType.REPLICATE` request."""

    shard: int
    leaf: Fragment
    applied: AppliedOperation | None = None
    """The record of the write if it is an atomic operation."""
    remaining: int = 0
    """For an atomic operation, the time until the originator's deadline."""


def parse_write(fields: Sequence[Any]) -> WriteRequest:
    if len(fields) != len(WriteRequest._fields):
        raise ValueError(f"a write cannot have {len(fields)} fields")
    raw = WriteRequest(*fields)
    decode_key(parse_as(bytes, raw.key))
    operation = Operation(parse_int(raw.operation))
    if raw.value == b"" and operation == Operation.INCREMENT:
        raise ValueError("an increment must have a value")
    return WriteRequest(
        shard=check_shard_id(raw.shard),
        key=raw.key,
        value=raw.value if raw.value in (None, b"") else parse_value(raw.value),
        expires_at=parse_int(raw.expires_at, 0, MAX_EXPIRY),
        stamp=parse_int(raw.stamp, 1),
        required_acks=parse_int(raw.required_acks),
        ttl=parse_int(raw.ttl),
        id=parse_as(str, raw.id),
        operation=operation,
        expected=parse_as(bytes, raw.expected),
        fence=parse_int(raw.fence),
        holders=[parse_as(str, name) for name in parse_array(raw.holders)],
    )


def parse_replicate(arguments: Sequence[Any]) -> ReplicateRequest:
    shard_id, data, *operation = arguments
    check_shard_id(shard_id)
    leaf = decode_fragment(parse_as(bytes, data))
    if not operation:
        return ReplicateRequest(shard_id, leaf)
    if len(leaf.entries) != 1:
        raise ValueError(f"an atomic operation must have one key, got {len(leaf.entries)}")
    record, remaining = operation
    write_id, result, stamp, previous = parse_array(record)
    applied = AppliedOperation(
        parse_as(str, write_id), parse_result(result), parse_int(stamp, 1), parse_int(previous)
    )
    return ReplicateRequest(shard_id, leaf, applied, parse_as(int, remaining))


def parse_write_id(arguments: Sequence[Any]) -> str:
    write_id, *_ = arguments
    return parse_as(str, write_id)


class Confirmation(NamedTuple):
    """The response to `RequestType.REPLICATE`."""

    latest: int
    """The key's latest timestamp, or 0 if the request had no key."""
    targets: list[str]
    """The members that need the write, as far as the responder knows. Empty unless the shard is
    moving.
    """


def parse_confirmation(response: Sequence[Any]) -> Confirmation:
    latest, *targets = response or [0]
    return Confirmation(parse_int(latest), [parse_as(str, name) for name in targets])
