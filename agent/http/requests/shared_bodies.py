"""Lets the clients that are receiving the same large response share one copy of its body.

Each reader of a value encodes it anew. A body stays in memory until its client has read it, so 200
slow readers of 1 MB would otherwise hold 200 MB.
"""

from dataclasses import dataclass
from weakref import WeakValueDictionary

LARGE_BODY_BYTES = 2**16
"""A longer body is shared, and is sent after its header, because joining them would copy it."""


@dataclass
class SharedBody:
    """A response body. Equal bodies are shared for as long as a request refers to this object."""

    data: bytes


_bodies_in_flight: WeakValueDictionary[bytes, SharedBody] = WeakValueDictionary()


def share_body(data: bytes) -> SharedBody:
    """Return the body in flight that equals `data`, or else a new body with `data`."""
    return _bodies_in_flight.setdefault(data, SharedBody(data))
