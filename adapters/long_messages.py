"""Chunking for Channels and Socket.IO messages that do not fit in one broadcast.

Each chunk is a separate broadcast. Chunks may arrive in any order, interleaved with the chunks of
other messages.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from secrets import token_bytes
from typing import Any

from coterie.adapters.host_agent.protocol import monotonic
from coterie.crdt import CrdtError
from coterie.crdt.core.values import pack, unpack

MAX_UNCHUNKED_BYTES = 65 * 1024
"""Maximum size of a message that is sent as a single broadcast."""

CHUNK_BYTES = 64 * 1024

MAX_PENDING_BYTES = 64 * 1024 * 1024
"""Maximum total size of the buffered chunks of incomplete messages."""

REASSEMBLY_TIMEOUT_SECONDS = 60.0
"""Time after which an incomplete message is dropped: the sender exited or a chunk was lost."""


def split_message(fields: Sequence[Any]) -> Iterator[Sequence[Any]]:
    """Yield the broadcasts for `fields`, chunking them if the last field is a large message."""
    if not isinstance(fields[-1], bytes) or len(fields[-1]) <= MAX_UNCHUNKED_BYTES:
        yield fields
        return
    packed = pack(fields)
    message_id = token_bytes(8)
    offsets = range(0, len(packed), CHUNK_BYTES)
    for index, start in enumerate(offsets):
        yield "part", message_id, index, len(offsets), packed[start : start + CHUNK_BYTES]


class Reassembler:
    """Reassembles chunked messages from other processes."""

    def __init__(self) -> None:
        self._pending: dict[bytes, tuple[float, dict[int, bytes]]] = {}
        """The arrival time and the chunks of each incomplete message by ID, oldest first."""
        self._bytes = 0
        """Always the total size of the chunks in `_pending`."""

    def add(self, message_id: bytes, index: int, total: int, data: bytes) -> list[Any] | None:
        """Store a chunk, and return the decoded fields if it completes the message."""
        now = monotonic()
        _, chunks = self._pending.setdefault(message_id, (now, {}))
        if index not in chunks:
            chunks[index] = data
            self._bytes += len(data)
        if len(chunks) == total:
            self._discard(message_id)
            # Ignore undecodable data, which another application may have broadcast.
            with suppress(CrdtError):
                fields = unpack(b"".join(chunk for _, chunk in sorted(chunks.items())))
                return fields if isinstance(fields, list) else None
        for oldest_id, (arrived_at, _) in list(self._pending.items()):
            if self._bytes <= MAX_PENDING_BYTES and arrived_at > now - REASSEMBLY_TIMEOUT_SECONDS:
                break
            self._discard(oldest_id)
        return None

    def _discard(self, message_id: bytes) -> None:
        _, chunks = self._pending.pop(message_id)
        self._bytes -= sum(map(len, chunks.values()))
