"""The interface through which the kernel, codec and paths use CRDT types without importing them."""

from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

from .clock import MAX_TIMESTAMP
from .errors import CrdtError
from .fragment import PAYLOAD, Entry, Payload
from .values import DELETED, Expired, check_value


class Schema:
    """Defines the meaning of keys and payloads, for one CRDT type or for a whole store."""

    __slots__ = ()

    KIND: ClassVar[int]
    """The type's number in the wire format and on disk, from 1 to 255."""
    NAME: ClassVar[str]
    """The type's name in error messages and in the HTTP API."""
    STAMPED: ClassVar[bool] = False
    """Whether writes have timestamps."""
    INSIDE: ClassVar[Mapping[int, Kind]] = {}
    """The types allowed in the first step of a path. Empty if keys are not paths."""

    @classmethod
    def leaf_type(cls, key: bytes) -> Kind:  # noqa: ARG003  # used by container types
        """Return the type of the leaf at a valid `key`."""
        return cls

    @classmethod
    def check_key(cls, key: bytes) -> Kind:
        """Validate an untrusted key, and return the type of its leaf.

        By default, a type has a single leaf with an empty key.

        Raises:
            CrdtError: `key` is malformed.
        """
        if key:
            raise CrdtError(f"malformed {cls.NAME}")
        return cls

    @classmethod
    def check_stamp(cls, stamp: int) -> None:
        """Raise `CrdtError` if `stamp` is not a valid timestamp for this type."""
        if not (0 < stamp <= MAX_TIMESTAMP if cls.STAMPED else stamp == 0):
            raise CrdtError(f"malformed {cls.NAME}: timestamp out of range")

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """Validate an untrusted payload, and return it in normalized form.

        By default, payloads are plain values.

        Raises:
            CrdtError: `payload` is malformed.
        """
        return check_value(payload)

    @classmethod
    def check_columns(
        cls, keys: Sequence[bytes], stamps: Sequence[int], payloads: Sequence[Payload]
    ) -> Sequence[Payload]:
        """Validate untrusted writes, and return their normalized payloads.

        Raises:
            CrdtError: A key, timestamp or payload is malformed.
        """
        normalized = []
        for key, stamp, payload in zip(keys, stamps, payloads, strict=True):
            leaf = cls.check_key(key)
            leaf.check_stamp(stamp)
            normalized.append(leaf.check_payload(payload))
        return normalized

    @classmethod
    def is_visible(cls, entry: Entry) -> bool:
        """Return whether readers see the leaf. An invisible leaf is a tombstone.

        By default, a leaf is visible if it has an unexpired write and the latest such write is not
        a delete.
        """
        payload = entry[0][PAYLOAD]
        if type(payload) is Expired:
            return len(entry) > 1 and cls.is_visible(entry[1:])
        return payload is not DELETED

    @classmethod
    def tombstone_for(cls, entry: Entry) -> Payload | None:  # noqa: ARG003
        """Return the tombstone payload that replaces a removed leaf, or None if none is needed."""
        return None


Kind = type[Schema]
"""The class of a CRDT type."""

TYPES: dict[int, Any] = {}
"""All CRDT types by `KIND`. Subclasses of `Replicated` register themselves."""
