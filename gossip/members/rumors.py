"""The queue of membership updates, which are piggybacked on outgoing datagrams.

A newer claim replaces all queued rumors about the same member, so an accusation is never sent
together with its refutation. Accusations of the same suspect by different accusers are queued
separately. Rumors with the fewest transmissions are sent first, and each rumor is sent a limited
number of times.

Reference: SWIM, section 4.1 (infection-style dissemination).
"""

from __future__ import annotations

from itertools import islice

from sortedcontainers import SortedDict

from coterie.gossip.support.hooks import PendingWork

MAX_SCANNED_RUMORS = 64
"""Maximum number of queued rumors that are considered for each datagram."""


class Rumors:
    """A transmit-limited queue that holds a claim per member, or per accuser of a suspect."""

    def __init__(self, work: PendingWork) -> None:
        self._work = work
        self.waiting: SortedDict[tuple[int, int], tuple[str, str, bytes]] = SortedDict()
        """The subject, accuser and encoded claim of each rumor, by transmit count and sequence."""
        self._queue_keys: dict[str, dict[str, tuple[int, int]]] = {}
        """The key of each rumor in the queue, by subject and accuser."""
        self._sequence = 0

    def __len__(self) -> int:
        return len(self.waiting)

    def spread(self, name: str, claim: bytes) -> None:
        """Queue `claim`, replacing all previous rumors about member `name`."""
        self.drop(name)
        self._enqueue(0, name, "", claim)
        self._work.add("dissemination")

    def drop(self, name: str) -> None:
        """Remove all rumors about member `name`."""
        for key in self._queue_keys.pop(name, {}).values():
            del self.waiting[key]

    def add(self, name: str, accuser: str, claim: bytes) -> None:
        """Queue an accusation of `name`, replacing only a rumor from the same `accuser`."""
        key = self._queue_keys.get(name, {}).pop(accuser, None)
        if key is not None:
            del self.waiting[key]
        self._enqueue(0, name, accuser, claim)
        self._work.add("dissemination")

    def take(self, capacity: int, limit: int) -> list[bytes]:
        """Return claims of up to `capacity` bytes in total, and count them as transmitted.

        A claim is removed from the queue after `limit` transmissions.
        """
        taken: list[tuple[int, str, str, bytes]] = []
        for transmits, sequence in islice(self.waiting, MAX_SCANNED_RUMORS):
            name, accuser, claim = self.waiting[transmits, sequence]
            if len(claim) > capacity:
                # A large claim must not block the smaller claims behind it.
                continue
            capacity -= len(claim)
            taken.append((transmits + 1, name, accuser, claim))
        for transmits, name, accuser, claim in taken:
            keys = self._queue_keys[name]
            del self.waiting[keys.pop(accuser)]
            if transmits < limit:
                self._enqueue(transmits, name, accuser, claim)
            elif not keys:
                del self._queue_keys[name]
        return [claim for *_, claim in taken]

    def _enqueue(self, transmits: int, name: str, accuser: str, claim: bytes) -> None:
        self._sequence += 1
        self._queue_keys.setdefault(name, {})[accuser] = (transmits, self._sequence)
        self.waiting[transmits, self._sequence] = (name, accuser, claim)
