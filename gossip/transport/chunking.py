"""Exchanges frames that exceed one datagram with members of release 0.3.0 and earlier.

Sending one such frame is a *transfer*. The sender transmits the first window of `Chunk` messages
unprompted. When a chunk from the last quarter of a window arrives, the receiver sends a
`ChunkRequest` for the next window and for any earlier chunks that are missing. The receiver
therefore controls the rate, a lost datagram costs one retransmitted chunk, and order does not
matter. A transfer is dropped when the receiver stops requesting chunks or the chunks stop arriving.

A small request triggers a whole window of chunks, and an attacker could replay it from any address.
To prevent amplification, chunks go only to the transfer's original destination, and the number of
retransmissions is limited.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field

from coterie.gossip.member import Address, Destination, Recipient
from coterie.gossip.timers import Timers
from coterie.gossip.wire.messages import MAX_CHUNKS, Chunk, ChunkRequest, Message

WINDOW = 32
"""Maximum number of chunks in flight, chosen to fit a socket's default receive buffer."""

MAX_TRANSFERS = 256
"""Maximum number of evictable outgoing transfers. Incoming and completed transfers each have the
same limit.
"""

MAX_INCOMING_BYTES = 128 * 1024 * 1024
"""Maximum total size of incomplete incoming transfers, which exceeds the largest frame. Beyond it,
the oldest transfer is dropped and its data has to be requested again.
"""

MAX_OUTGOING_BYTES = 8 * 1024 * 1024
"""Maximum total size of evictable outgoing transfers; the newest is always retained. A receiver
whose transfer was evicted has to repeat its original request.
"""

MAX_RETRIES = 8
"""Maximum number of consecutive requests for missing chunks without any progress."""

MAX_SENDS_PER_CHUNK = 1 + MAX_RETRIES
"""A transfer is dropped once its chunks have been sent this many times on average. Any loss rate at
which a transfer can complete needs far fewer.
"""


@dataclass(slots=True)
class OutgoingTransfer:
    """A sent frame, retained for retransmission."""

    destination: Destination
    parts: list[bytes]
    sends_left: int
    """The remaining budget of chunk transmissions."""
    pinned: bool
    """Whether the transfer is pinned, so that only `Chunker.forget` removes it."""
    was_requested: bool = True
    """Whether the receiver has requested chunks since the last `resend_first_chunk` or idle
    check.
    """


@dataclass(slots=True)
class IncomingTransfer:
    """A partially received frame."""

    sender: str
    total: int
    requested: list[int]
    """The indexes of the chunks that may be in flight, in the order in which they were sent."""
    next: int
    """The index of the first chunk that has not been requested yet."""
    due: int = 0
    """When to request the missing chunks, unless another chunk arrives first."""
    retries: int = 0
    size: int = 0
    """Number of bytes received."""
    parts: dict[int, bytes] = field(default_factory=dict)

    def next_request(self, position: int) -> tuple[int, ...]:
        """Advance the window after the chunk `requested[position]` has arrived.

        Return the indexes to request: missing chunks that were sent earlier, then new chunks.
        """
        lost = [index for index in self.requested[:position] if index not in self.parts]
        after = min(self.total, self.next + WINDOW - len(lost))
        wanted = (*lost, *range(self.next, after))
        self.requested, self.next = (
            [*self.requested[position + 1 :], *wanted],
            max(self.next, after),
        )
        return wanted


class Chunker:
    """Sends and receives chunked frames."""

    def __init__(
        self,
        *,
        timers: Timers,
        first: int,
        timeout: int,
        chunk_bytes: int,
        send: Callable[[Destination, Message], None],
    ) -> None:
        """Create a chunker that numbers its transfers upward from `first`.

        `first` must be random. Otherwise a receiver could combine chunks from before and after a
        restart of the sender.
        """
        self._timers = timers.scope(Chunker)
        self._timeout = timeout
        self._chunk_bytes = chunk_bytes
        self._send = send
        self.number = first
        """The number of the most recent outgoing transfer."""
        self._transfers_out: dict[int, OutgoingTransfer] = {}
        self._evictable: dict[int, None] = {}
        """The numbers of the outgoing transfers that are not pinned, oldest first."""
        self._evictable_bytes = 0
        self._incoming: OrderedDict[tuple[Address, int], IncomingTransfer] = OrderedDict()
        self._incoming_bytes = 0
        self._done: OrderedDict[tuple[Address, int], None] = OrderedDict()

    def send_chunked(self, destination: Destination, frame: bytes, *, pinned: bool = False) -> int:
        """Send `frame` in chunks and return the transfer number, or 0 if it is too large.

        If `pinned` is true, the transfer is pinned until the caller passes it to `forget`.
        """
        size = self._chunk_bytes
        parts = [frame[at : at + size] for at in range(0, len(frame), size)]
        if len(parts) > MAX_CHUNKS:
            # Only a key with many concurrent values of maximum size gets this large, and the next
            # write replaces them with one value.
            return 0
        self.number += 1
        transfer = OutgoingTransfer(destination, parts, MAX_SENDS_PER_CHUNK * len(parts), pinned)
        self._transfers_out[self.number] = transfer
        if not pinned:
            self._evictable[self.number] = None
            self._evictable_bytes += len(frame)
        while len(self._evictable) > MAX_TRANSFERS or (
            len(self._evictable) > 1 and self._evictable_bytes > MAX_OUTGOING_BYTES
        ):
            self.forget(next(iter(self._evictable)))
        for index in range(min(WINDOW, len(parts))):
            self._send_chunk(self.number, transfer, index)
        return self.number

    def schedule_eviction(self, now: int) -> None:
        """Schedule the eviction of unpinned transfers whose receivers have stopped requesting.

        Otherwise they would use memory until newer transfers displace them.
        """
        if self._evictable and "evict idle" not in self._timers:
            self._timers.set(
                "evict idle", now + MAX_SENDS_PER_CHUNK * self._timeout, self._evict_idle
            )

    def _evict_idle(self, now: int) -> None:
        for number in [*self._evictable]:
            transfer = self._transfers_out[number]
            if not transfer.was_requested:
                self.forget(number)
            transfer.was_requested = False
        self.schedule_eviction(now)

    def has_requests(self, number: int) -> bool:
        """Return whether the receiver has requested chunks since the last call to
        `resend_first_chunk`.
        """
        transfer = self._transfers_out.get(number)
        return transfer is not None and transfer.was_requested

    def resend_first_chunk(self, number: int) -> None:
        """Resend the first chunk, unless the receiver has requested chunks since the last call.

        If the whole first window was lost, the receiver does not know the transfer exists.
        """
        transfer = self._transfers_out.get(number)
        if transfer is not None:
            if not transfer.was_requested and transfer.sends_left:
                self._send_chunk(number, transfer, 0)
            transfer.was_requested = False

    def on_chunk_request(self, request: ChunkRequest) -> None:
        """Send the requested chunks to the transfer's original destination."""
        transfer = self._transfers_out.get(request.transfer)
        if transfer is None:
            return
        for index in request.chunk_indexes[:WINDOW]:
            if index < len(transfer.parts) and transfer.sends_left:
                self._send_chunk(request.transfer, transfer, index)
        transfer.was_requested = True
        if not transfer.sends_left:
            self.forget(request.transfer)

    def _send_chunk(self, number: int, transfer: OutgoingTransfer, index: int) -> None:
        transfer.sends_left -= 1
        self._send(
            transfer.destination, Chunk(number, index, len(transfer.parts), transfer.parts[index])
        )

    def forget(self, number: int) -> None:
        """Discard the outgoing transfer `number`."""
        transfer = self._transfers_out.pop(number, None)
        if transfer is not None and not transfer.pinned:
            del self._evictable[number]
            self._evictable_bytes -= sum(map(len, transfer.parts))

    def is_arriving(self, sender: str) -> bool:
        """Return whether a transfer from the member `sender` is in progress."""
        return any(transfer.sender == sender for transfer in self._incoming.values())

    def on_chunk(self, chunk: Chunk, sender: str, source: Address, now: int) -> bytes | None:
        """Store `chunk` and request more if needed. Return the frame once it is complete."""
        key = (source, chunk.transfer)
        transfer = self._incoming.get(key)
        if transfer is None:
            if key in self._done or not 0 <= chunk.chunk_index < chunk.total:
                # A late duplicate must not restart a completed transfer.
                return None
            first = min(WINDOW, chunk.total)
            transfer = IncomingTransfer(sender, chunk.total, [*range(first)], first)
            self._incoming[key] = transfer
            self._schedule_retry(key, now + self._timeout)
            if len(self._incoming) > MAX_TRANSFERS:
                self._drop(next(iter(self._incoming)))
        if (
            chunk.total != transfer.total
            or chunk.chunk_index >= chunk.total
            or chunk.chunk_index in transfer.parts
        ):
            return None
        transfer.parts[chunk.chunk_index] = chunk.data
        transfer.size += len(chunk.data)
        self._incoming_bytes += len(chunk.data)
        while self._incoming_bytes > MAX_INCOMING_BYTES:
            oldest = next((old for old in self._incoming if old != key), key)
            self._drop(oldest)
            if oldest == key:
                return None
        transfer.retries, transfer.due = 0, now + self._timeout
        if len(transfer.parts) == transfer.total:
            self._drop(key)
            self._done[key] = None
            if len(self._done) > MAX_TRANSFERS:
                self._done.popitem(last=False)
            return b"".join(transfer.parts[index] for index in range(transfer.total))
        requested = transfer.requested
        position = requested.index(chunk.chunk_index) if chunk.chunk_index in requested else 0
        if position >= len(requested) * 3 // 4:
            self._request_chunks(key, transfer, position)
        return None

    def _schedule_retry(self, key: tuple[Address, int], due: int) -> None:
        self._timers.set(("transfer", *key), due, lambda now: self._retry(key, now))

    def _retry(self, key: tuple[Address, int], now: int) -> None:
        transfer = self._incoming[key]
        # Each chunk postpones the deadline without moving the timer, so catch up here.
        if now < transfer.due:
            self._schedule_retry(key, transfer.due)
            return
        transfer.retries += 1
        if transfer.retries > MAX_RETRIES:
            self._drop(key)
        else:
            self._request_chunks(key, transfer, len(transfer.requested))
            self._schedule_retry(key, now + self._timeout)

    def _request_chunks(
        self, key: tuple[Address, int], transfer: IncomingTransfer, position: int
    ) -> None:
        if wanted := transfer.next_request(position):
            self._send(Recipient(key[0], transfer.sender), ChunkRequest(key[1], wanted))

    def _drop(self, key: tuple[Address, int]) -> None:
        self._incoming_bytes -= self._incoming.pop(key).size
        self._timers.stop(("transfer", *key))


class ChunkedFrame:
    """A pinned transfer, with the interface of `send_queue.Transfer`."""

    def __init__(self, chunker: Chunker, destination: Destination, frame: bytes) -> None:
        self._chunker = chunker
        self._number = chunker.send_chunked(destination, frame, pinned=True)

    @property
    def is_active(self) -> bool:
        """Whether the receiver has requested chunks since the last call to `needs_restart`."""
        return self._chunker.has_requests(self._number)

    def needs_restart(self) -> bool:
        """Prompt a receiver that requests nothing, and return False, because it resumes."""
        self._chunker.resend_first_chunk(self._number)
        return False

    def cancel(self) -> None:
        self._chunker.forget(self._number)
