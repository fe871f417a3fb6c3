"""Frames that are larger than a datagram: sent as chunks, and put together again.

A frame on its way is a *parcel*, and each of its chunks travels as a `Piece`. The sender sends the
first chunks; the receiver requests the others (`Want`), a window at a time, as soon as one of the
last chunks of a window is there, and with them those before it that are lost. So the receiver sets
the pace, a loss costs one chunk, and order does not matter. Everything is bounded: a parcel is
dropped when its receiver stops asking, or when its chunks stop coming.

One small request brings a whole window of chunks, and a recorded request can be replayed from any
address. So chunks go only to the address that the parcel was sent to, and no more of them than loss
explains.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field

from coterie.gossip.member import Address, Destination, Recipient
from coterie.gossip.timers import Timers
from coterie.gossip.wire.messages import MAX_PIECES, Message, Piece, Want

WINDOW = 32
"""The most chunks under way at once, to fit the default receive buffer of a socket."""

MAX_TRANSFERS = 256
"""The most parcels that are kept to be sent again; the same for those that arrive, and for those
that are remembered as done."""

MAX_ARRIVING_BYTES = 128 * 1024 * 1024
"""The most bytes of incomplete parcels: more than one of the largest. Beyond that the one that
began first is dropped, and requested anew."""

MAX_KEPT_BYTES = 8 * 1024 * 1024
"""The most bytes of sent parcels, beside the newest; a receiver that asks too late gets the data by
asking for all of it anew. Those that their sender keeps do not count."""

MAX_TRIES = 8
"""The most requests for missing chunks without any progress."""

TIMES = 1 + MAX_TRIES
"""The most times that the chunks of a parcel are sent, on average; then the parcel is dropped: far
more than any loss needs under which a parcel arrives at all."""


@dataclass(slots=True)
class SentParcel:
    """A parcel that was sent."""

    destination: Destination
    parts: list[bytes]
    left: int
    """The chunks that may still be sent."""
    lasts: bool
    """Whether it is kept until it is forgotten."""
    was_wanted: bool = True
    """Whether more of it was asked for since `urge`, or since the last look at it."""


@dataclass(slots=True)
class Arriving:
    """A parcel of which some chunks have arrived."""

    sender: str
    total: int
    requested: list[int]
    """The chunks that may be under way, in the order in which they were sent."""
    next: int
    """The first chunk that was not requested yet."""
    due: int = 0
    """When it is asked for what is lost, unless more of it comes before."""
    tries: int = 0
    size: int = 0
    """The bytes that have arrived."""
    parts: dict[int, bytes] = field(default_factory=dict)

    def wanted(self, came: int) -> tuple[int, ...]:
        """What to request when the chunk at this place of those under way has come: what was sent
        before it and is lost, and the next ones.
        """
        lost = [place for place in self.requested[:came] if place not in self.parts]
        after = min(self.total, self.next + WINDOW - len(lost))
        wanted = (*lost, *range(self.next, after))
        self.requested, self.next = [*self.requested[came + 1 :], *wanted], max(self.next, after)
        return wanted


class Chunks:
    """Sends and receives parcels."""

    def __init__(
        self,
        *,
        timers: Timers,
        first: int,
        patience: int,
        piece_bytes: int,
        send: Callable[[Destination, Message], None],
    ) -> None:
        """`first` is the number of the first parcel: a random one, or chunks of two boots of a
        sender could be put together.
        """
        self._timers = timers.scope(Chunks)
        self._patience = patience
        self._piece_bytes = piece_bytes
        self._send = send
        self.number = first
        """That of the latest parcel."""
        self._kept: dict[int, SentParcel] = {}
        self._passing: dict[int, None] = {}
        """Those of them that make room for others."""
        self._passing_bytes = 0
        self._arriving: OrderedDict[tuple[Address, int], Arriving] = OrderedDict()
        self._arriving_bytes = 0
        self._done: OrderedDict[tuple[Address, int], None] = OrderedDict()

    def ship(self, destination: Destination, frame: bytes, *, lasts: bool = False) -> int:
        """Send a frame in chunks; its number. One that `lasts` is kept until `forget`."""
        size = self._piece_bytes
        parts = [frame[at : at + size] for at in range(0, len(frame), size)]
        if len(parts) > MAX_PIECES:
            return 0  # concurrent values of the largest size, of which the next write leaves one
        self.number += 1
        kept = SentParcel(destination, parts, TIMES * len(parts), lasts)
        self._kept[self.number] = kept
        if not lasts:
            self._passing[self.number] = None
            self._passing_bytes += len(frame)
        while len(self._passing) > MAX_TRANSFERS or (
            len(self._passing) > 1 and self._passing_bytes > MAX_KEPT_BYTES
        ):
            self.forget(next(iter(self._passing)))
        for place in range(min(WINDOW, len(parts))):
            self._send_piece(self.number, kept, place)
        return self.number

    def forget_soon(self, now: int) -> None:
        """Forget the parcels that do not last, as soon as their receivers have stopped asking: else
        they take memory until others need their room.
        """
        if self._passing and "sent parcels" not in self._timers:
            self._timers.set("sent parcels", now + TIMES * self._patience, self._forget_unwanted)

    def _forget_unwanted(self, now: int) -> None:
        for number in [*self._passing]:
            kept = self._kept[number]
            if not kept.was_wanted:
                self.forget(number)
            kept.was_wanted = False
        self.forget_soon(now)

    def is_wanted(self, number: int) -> bool:
        """Whether more of a parcel was asked for since `urge`."""
        kept = self._kept.get(number)
        return kept is not None and kept.was_wanted

    def urge(self, number: int) -> None:
        """Send the first chunk of a parcel again, unless more was asked for since the last call:
        perhaps none has arrived.
        """
        kept = self._kept.get(number)
        if kept is not None:
            if not kept.was_wanted and kept.left:
                self._send_piece(number, kept, 0)
            kept.was_wanted = False

    def on_want(self, want: Want) -> None:
        """Send requested chunks to the address of the parcel, and to no other."""
        kept = self._kept.get(want.parcel)
        if kept is None:
            return
        for place in want.places[:WINDOW]:
            if place < len(kept.parts) and kept.left:
                self._send_piece(want.parcel, kept, place)
        kept.was_wanted = True
        if not kept.left:
            self.forget(want.parcel)

    def _send_piece(self, number: int, kept: SentParcel, place: int) -> None:
        kept.left -= 1
        self._send(kept.destination, Piece(number, place, len(kept.parts), kept.parts[place]))

    def forget(self, number: int) -> None:
        """Send no more of a parcel."""
        kept = self._kept.pop(number, None)
        if kept is not None and not kept.lasts:
            del self._passing[number]
            self._passing_bytes -= sum(map(len, kept.parts))

    def is_arriving(self, sender: str) -> bool:
        """Whether a parcel of this member is on its way."""
        return any(parcel.sender == sender for parcel in self._arriving.values())

    def on_piece(self, piece: Piece, sender: str, source: Address, now: int) -> bytes | None:
        """Add a chunk to its parcel, and request more; or return the frame, which is complete."""
        key = (source, piece.parcel)
        parcel = self._arriving.get(key)
        if parcel is None:
            if key in self._done or not 0 <= piece.place < piece.total:
                return None  # a late copy must not begin the whole parcel again
            first = min(WINDOW, piece.total)
            parcel = Arriving(sender, piece.total, [*range(first)], first)
            self._arriving[key] = parcel
            self._wait(key, now + self._patience)
            if len(self._arriving) > MAX_TRANSFERS:
                self._drop(next(iter(self._arriving)))
        if piece.total != parcel.total or piece.place >= piece.total or piece.place in parcel.parts:
            return None
        parcel.parts[piece.place] = piece.data
        parcel.size += len(piece.data)
        self._arriving_bytes += len(piece.data)
        while self._arriving_bytes > MAX_ARRIVING_BYTES:
            oldest = next((old for old in self._arriving if old != key), key)
            self._drop(oldest)
            if oldest == key:
                return None
        parcel.tries, parcel.due = 0, now + self._patience
        if len(parcel.parts) == parcel.total:
            self._drop(key)
            self._done[key] = None
            if len(self._done) > MAX_TRANSFERS:
                self._done.popitem(last=False)
            return b"".join(parcel.parts[place] for place in range(parcel.total))
        requested = parcel.requested
        came = requested.index(piece.place) if piece.place in requested else 0
        if came >= len(requested) * 3 // 4:
            self._ask(key, parcel, came)
        return None

    def _wait(self, key: tuple[Address, int], due: int) -> None:
        self._timers.set(("parcel", *key), due, lambda now: self._retry(key, now))

    def _retry(self, key: tuple[Address, int], now: int) -> None:
        parcel = self._arriving[key]
        if now < parcel.due:  # it has gone on
            self._wait(key, parcel.due)
            return
        parcel.tries += 1
        if parcel.tries > MAX_TRIES:
            self._drop(key)
        else:
            self._ask(key, parcel, len(parcel.requested))
            self._wait(key, now + self._patience)

    def _ask(self, key: tuple[Address, int], parcel: Arriving, came: int) -> None:
        """Request what a parcel needs next."""
        if wanted := parcel.wanted(came):
            self._send(Recipient(key[0], parcel.sender), Want(key[1], wanted))

    def _drop(self, key: tuple[Address, int]) -> None:
        self._arriving_bytes -= self._arriving.pop(key).size
        self._timers.stop(("parcel", *key))
