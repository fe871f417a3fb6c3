"""News about members, which rides on every datagram that leaves (piggybacking).

A rumor is one encoded claim about one member. A newer claim about that member replaces it, so an
accusation and its refutation never travel together. Accusations of one suspect by several members
travel side by side. The least-sent rumors go first, and each is sent a limited number of times.

Reference: SWIM, section 4.1 (infection-style dissemination).
"""

from __future__ import annotations

from itertools import islice

from sortedcontainers import SortedDict

from coterie.gossip.hooks import Work

LOOKED_AT = 64
"""The most rumors that are tried for one datagram, the least-sent first."""


class Rumors:
    """The claims to pass on: one about each member, or one by each accuser of a suspect."""

    def __init__(self, work: Work) -> None:
        self._work = work
        self.waiting: SortedDict[tuple[int, int], tuple[str, str, bytes]] = SortedDict()
        """The subject, the accuser and the encoded claim of each rumor, by how often it was sent,
        then by arrival."""
        self._places: dict[str, dict[str, tuple[int, int]]] = {}
        """The key of each rumor in `waiting`, by subject and accuser."""
        self._sequence = 0

    def __len__(self) -> int:
        return len(self.waiting)

    def spread(self, name: str, claim: bytes) -> None:
        """Pass on this claim about `name`, instead of all older ones."""
        self.drop(name)
        self._put(0, name, "", claim)
        self._work.add("news")

    def drop(self, name: str) -> None:
        """Pass on nothing more about `name`."""
        for place in self._places.pop(name, {}).values():
            del self.waiting[place]

    def add(self, name: str, accuser: str, claim: bytes) -> None:
        """Pass on an accusation of `name` by a further accuser, beside the others."""
        place = self._places.get(name, {}).pop(accuser, None)
        if place is not None:
            del self.waiting[place]
        self._put(0, name, accuser, claim)
        self._work.add("news")

    def take(self, room: int, limit: int) -> list[bytes]:
        """Take claims that fit into `room` bytes, the least-sent first. A claim that was taken
        `limit` times is dropped.
        """
        taken: list[tuple[int, str, str, bytes]] = []
        for place in islice(self.waiting, LOOKED_AT):
            name, accuser, claim = self.waiting[place]
            if len(claim) > room:
                continue  # a large claim must not hold up the smaller ones behind it
            room -= len(claim)
            taken.append((place[0] + 1, name, accuser, claim))
        for sent, name, accuser, claim in taken:
            places = self._places[name]
            del self.waiting[places.pop(accuser)]
            if sent < limit:
                self._put(sent, name, accuser, claim)
            elif not places:
                del self._places[name]
        return [claim for *_, claim in taken]

    def _put(self, sent: int, name: str, accuser: str, claim: bytes) -> None:
        self._sequence += 1
        self._places.setdefault(name, {})[accuser] = (sent, self._sequence)
        self.waiting[sent, self._sequence] = (name, accuser, claim)
