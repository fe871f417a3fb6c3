"""The queue of membership updates, which are piggybacked on outgoing datagrams.

A newer claim replaces all queued rumors about the same member, so an accusation is never sent
together with its refutation. Accusations of the same suspect by different accusers are queued
separately. Rumors with the fewest transmissions are sent first, and each rumor is sent a limited
number of times.

Reference: SWIM, section 4.1 (infection-style dissemination).
"""

from itertools import chain, islice

from coterie.gossip.support.hooks import PendingWork

MAX_SCANNED_RUMORS = 64
"""Maximum number of queued rumors that are considered for each datagram."""


class Rumors:
    """A transmit-limited queue that holds a claim per member, or per accuser of a suspect."""

    def __init__(self, work: PendingWork) -> None:
        self._work = work
        self.waiting: dict[str, dict[str, int]] = {}
        """The transmit count of each rumor, by subject and accuser. No inner dict is empty."""
        self._queues: list[dict[tuple[str, str], bytes]] = []
        """For each transmit count, the encoded claims by subject and accuser, oldest first."""

    def __len__(self) -> int:
        return sum(map(len, self._queues))

    def __bool__(self) -> bool:
        return bool(self.waiting)

    def spread(self, name: str, claim: bytes) -> None:
        """Queue `claim`, replacing all previous rumors about member `name`."""
        self.drop(name)
        self._enqueue(0, name, "", claim)
        self._work.add("dissemination")

    def drop(self, name: str) -> None:
        """Remove all rumors about member `name`."""
        for accuser, transmits in self.waiting.pop(name, {}).items():
            del self._queues[transmits][name, accuser]

    def add(self, name: str, accuser: str, claim: bytes) -> None:
        """Queue an accusation of `name`, replacing only a rumor from the same `accuser`."""
        transmits = self.waiting.get(name, {}).get(accuser)
        if transmits is not None:
            del self._queues[transmits][name, accuser]
        self._enqueue(0, name, accuser, claim)
        self._work.add("dissemination")

    def take(self, capacity: int, limit: int) -> list[bytes]:
        """Return claims of up to `capacity` bytes in total, and count them as transmitted.

        A claim is removed from the queue after `limit` transmissions.
        """
        taken = {}
        queued = chain.from_iterable(map(dict.items, self._queues))
        for key, claim in islice(queued, MAX_SCANNED_RUMORS):
            # A large claim must not block the smaller claims behind it.
            if len(claim) <= capacity:
                capacity -= len(claim)
                taken[key] = claim
        for (name, accuser), claim in taken.items():
            transmits = self.waiting[name].pop(accuser)
            del self._queues[transmits][name, accuser]
            if transmits + 1 < limit:
                self._enqueue(transmits + 1, name, accuser, claim)
            elif not self.waiting[name]:
                del self.waiting[name]
        return list(taken.values())

    def _enqueue(self, transmits: int, name: str, accuser: str, claim: bytes) -> None:
        if transmits == len(self._queues):
            self._queues.append({})
        self._queues[transmits][name, accuser] = claim
        self.waiting.setdefault(name, {})[accuser] = transmits
