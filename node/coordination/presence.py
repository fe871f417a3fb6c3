"""`node.presence(topic)`: who is here. Entries belong to the member that added them, and vanish
with it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from coterie.crdt.mutation_lock import changes
from coterie.crdt.values import detached, element_to_key, key_to_element
from coterie.gossip.coordination.presence import Presences
from coterie.node.coordination.handles import Handle, HandleRuntime
from coterie.node.node_lock import reads, uninterrupted
from coterie.node.subscriptions import Nothing, Reader, while_kept

TOPIC_MAX = 4096
"""The most bytes of a topic."""


def check_topic(topic: object) -> None:
    """`TypeError` or `ValueError` unless this can be the topic of entries."""
    if type(topic) is not str:
        raise TypeError(f"a topic is a text, not {type(topic).__name__}")
    if topic.startswith("\0"):
        raise ValueError("topics that begin with a zero byte are the node's own")
    if len(topic.encode()) > TOPIC_MAX:  # a lone surrogate is a ValueError
        raise ValueError(f"a topic has at most {TOPIC_MAX} bytes")


@dataclass(frozen=True, slots=True)
class Arrived:
    """An entry is present now."""

    topic: str
    entry: Any


@dataclass(frozen=True, slots=True)
class Departed:
    """An entry is not present any more, at no member."""

    topic: str
    entry: Any


@uninterrupted
class Presence(Handle):
    """The entries of one topic, on all running members: users who are online, jobs that are under
    way, open connections.

    An entry is there as long as the member that added it, and until it was removed as often as it
    was added. Everything is read from local memory. A member that fails takes its entries along
    with the verdict; those of one that is cut off are back when it is.
    """

    def __init__(self, runtime: Callable[[], HandleRuntime], topic: str) -> None:
        super().__init__(runtime)
        check_topic(topic)
        self.topic = topic

    @changes(answer=None)
    def add(self, entry: Any, data: Any = None) -> None:
        """Add an entry of this member: whatever a set can hold, and plain data that goes with it.
        `TypeError` or `ValueError` for what cannot be carried.
        """
        self._peer().presences.add(self.topic, entry, data)

    @changes(answer=None)
    def remove(self, entry: Any, data: Any = None) -> None:
        """Remove an entry once: one of this member, else one of another; with `data`, one that was
        added with that. `KeyError` when it is not present.
        """
        self._peer().presences.remove(self.topic, entry, data)

    @changes(answer=None)
    def discard(self, entry: Any, data: Any = None) -> None:
        """The same, if it is present."""
        presences = self._peer().presences
        if presences.has(self.topic, entry):
            with suppress(KeyError):
                presences.remove(self.topic, entry, data)

    @reads
    def __contains__(self, entry: object) -> bool:
        return self._peer().presences.has(self.topic, entry)

    @reads
    def __len__(self) -> int:
        return self._peer().presences.count(self.topic)

    def __bool__(self) -> bool:
        return len(self) > 0

    def __iter__(self) -> Iterator[Any]:
        """The entries, each once, in the order of a set."""
        return iter(self._entries())

    @reads
    def _entries(self) -> list[Any]:
        return self._peer().presences.entries(self.topic)

    @reads
    def data(self, entry: Any) -> list[Any]:
        """The data of an entry, once for each time that it was added; empty when it is absent."""
        held = self._peer().presences.held(self.topic, element_to_key(entry))
        return [detached(data) for _, _, _, data in held]

    @reads
    def by_member(self) -> dict[str, list[Any]]:
        """The entries of each member that has any, as often as it added them."""
        members: dict[str, list[Any]] = {}
        for _, member, entry, _ in self._peer().presences.held(self.topic):
            members.setdefault(member, []).append(entry)
        return dict(sorted(members.items()))

    @reads
    def watch(self) -> PresenceReader:
        """Iterate over arrivals and departures, beginning with the entries that are present, until
        the node has left.
        """
        reader = PresenceReader(self._peer().presences, self.topic)
        self._runtime().subscribe(reader)
        return reader

    def __repr__(self) -> str:
        return f"<Presence of {self.topic!r}>"


class PresenceReader(Reader[Arrived | Departed]):
    """Iterates over the arrivals and departures of one topic, for one reader: first the entries
    that are present. For a slow reader, one that came and went meanwhile did neither.
    """

    def __init__(self, presences: Presences, topic: str) -> None:
        super().__init__()
        self._presences = presences
        self._topic = topic
        self._told: dict[bytes, None] = {}
        self._pending = {element_to_key(entry): None for entry in presences.entries(topic)}
        self.news.set()
        presences.follow(topic, while_kept(self._notice, partial(presences.unfollow, topic)))

    def _notice(self, entry: bytes) -> None:
        self._pending[entry] = None
        self.news.set()

    def poll(self) -> Arrived | Departed | Nothing:
        while self._pending:
            key = next(iter(self._pending))
            del self._pending[key]
            entry = key_to_element(key)
            if self._presences.has(self._topic, entry) and key not in self._told:
                self._told[key] = None
                return Arrived(self._topic, entry)
            if not self._presences.has(self._topic, entry) and key in self._told:
                del self._told[key]
                return Departed(self._topic, entry)
        return self._none_left()
