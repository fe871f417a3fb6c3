"""Keys and their values: `kv/`, a map of the store that other programs use as well.

The last write wins. What needs one order of all writes is refused: a lock that both sides of a
partition can have is none.
"""

from __future__ import annotations

from base64 import b64encode
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from uuid import NAMESPACE_OID, UUID, uuid5

import trio

from coterie.agent.consul.blocking_queries import Changes, Found
from coterie.agent.consul.endpoints import (
    NO_LOCKS,
    ConsulQuestion,
    Endpoint,
    Endpoints,
    Refused,
    always,
    as_bytes,
    as_value,
    by_name,
)
from coterie.crdt import CrdtError, LWWMap, OverLimit
from coterie.crdt.keys import encode_key
from coterie.crdt.paths import section
from coterie.gossip import UserEvent
from coterie.node import internal_api as inner
from coterie.node.errors import NodeClosed
from coterie.node.node import Node
from coterie.node.subscriptions import EntryDeleted, EntryPut

MAP = "consul.kv"
"""The name of the map."""

SECTION = section(b"", MAP, LWWMap)
"""What the keys of its entries begin with in the store."""

VALUE_MAX = 512 * 1024
"""The most bytes of a value, as in Consul."""

FLAGS_MAX = 2**64
"""What flags are below."""

DELETED_AT_ONCE = 250
"""The most keys that one batch deletes: it has at most 1 MiB, and a key may have 4 KiB."""

LOCKS = "cas acquire release".split()
"""The parameters that ask for a lock."""


class Keys:
    def __init__(self, node: Node, changes: Changes) -> None:
        self._node = node
        self._changes = changes
        self._asked = trio.Event()

    def endpoints(self) -> Endpoints:
        of_map = always(MAP)
        return {
            "GET kv/": Endpoint(self.get, self._topics, about=of_map),
            "PUT kv/": Endpoint(self.put, scope="write", about=of_map),
            "DELETE kv/": Endpoint(self.delete, scope="write", about=of_map),
        }

    def get(self, question: ConsulQuestion) -> Found:
        """One entry, all with a prefix, or their keys. It is 404 without a body where there are
        none.
        """
        if _is_plain(question) and not question.name:
            raise Refused(400, "Missing key name")
        if not _is_plain(question):
            found = dict(self._below(question.name))
        elif (value := self._map.get(question.name)) is not None:
            found = {question.name: value}
        else:
            found = {}
        if question.params.get("keys") is not None and (found or not question.name):
            return Found(_cut(list(found), question), lasting=False)
        if not found:
            return Found(b"", 404, lasting=False)
        index = max(map(self._index, found))
        if question.has("raw") and _is_plain(question):
            data, _ = _parts(next(iter(found.values())))
            return Found(data, index=index, lasting=False, kind="application/octet-stream")
        return Found([self._row(*each) for each in found.items()], index=index, lasting=False)

    def put(self, question: ConsulQuestion) -> Found:
        """Write an entry."""
        _refuse_locks(question)
        if not question.name:
            raise Refused(400, "Missing key name")
        if len(question.body) > VALUE_MAX:
            raise Refused(
                413, f"Value exceeds {VALUE_MAX} byte limit: it has {len(question.body)} bytes"
            )
        value: Any = as_value(question.body)
        if question.one("flags"):
            value = {"value": value, "flags": _flags(question.one("flags"))}
        try:
            self._map.put(question.name, value)
        except OverLimit as error:
            raise Refused(500, str(error)) from None
        except ValueError as error:
            raise Refused(400, str(error)) from None
        return Found(value=True)

    async def delete(self, question: ConsulQuestion) -> Found:
        """Delete an entry, or all with a prefix."""
        _refuse_locks(question)
        if _is_plain(question) and not question.name:
            raise Refused(400, "Missing key name")
        keys = [question.name]
        if question.params.get("recurse") is not None:
            keys = [key for key, _ in self._below(question.name)]
        for first in range(0, len(keys), DELETED_AT_ONCE):
            with self._node.batch():
                for key in keys[first : first + DELETED_AT_ONCE]:
                    if key in self._map:
                        self._map.delete(key)
            await trio.lowlevel.checkpoint()
        return Found(value=True)

    @property
    def _map(self) -> LWWMap:
        try:
            return self._node.map(MAP)
        except CrdtError as error:  # another program uses the name
            raise Refused(500, str(error)) from None

    def _below(self, prefix: str) -> Iterator[tuple[str, Any]]:
        """The entries with a prefix. Those whose keys are bytes are for other programs."""
        entries = self._map.prefix(prefix) if prefix else self._map.range()
        return ((key, value) for key, value in entries if isinstance(key, str))

    def _index(self, key: str) -> int:
        """The time of the last write of an entry, in microseconds: the same at all members."""
        entry = inner.peer(self._node).store.entries.get(SECTION + encode_key(key))
        return 1 if entry is None else max(1, entry[0][0] // 1000)

    def _row(self, key: str, value: Any) -> dict[str, Any]:
        (data, flags), index = _parts(value), self._index(key)
        return {
            "LockIndex": 0,
            "Key": key,
            "Flags": flags,
            "Value": b64encode(data).decode() or None,
            "CreateIndex": index,
            "ModifyIndex": index,
        }

    # Waiting for changes.

    def _topics(self, question: ConsulQuestion) -> tuple[str, ...]:
        self._asked.set()
        return ("keys",) if not _is_plain(question) else (f"key/{question.name}",)

    async def follow(self) -> None:
        """Note changes from the first question on: writes take a little longer then."""
        await self._asked.wait()
        with suppress(NodeClosed):
            async for change in self._node.watch(MAP):
                if not isinstance(change, EntryPut | EntryDeleted):
                    self._changes.note_all()
                elif change.name == MAP:
                    self._changes.note("keys")
                    self._changes.note(f"key/{change.key!s}")


def _refuse_locks(question: ConsulQuestion) -> None:
    if any(name in question.params for name in LOCKS):
        raise Refused(501, NO_LOCKS)


def _is_plain(question: ConsulQuestion) -> bool:
    """Whether it is about one key alone."""
    return not {"recurse", "keys"} & question.params.keys()


def _cut(keys: list[str], question: ConsulQuestion) -> list[str]:
    """The keys up to the next separator after the prefix, each once."""
    separator = question.one("separator") or question.one("seperator")  # as older clients have it
    if not separator:
        return keys
    cut: dict[str, None] = {}
    for key in keys:
        at = key.find(separator, len(question.name))
        cut[key if at < 0 else key[: at + len(separator)]] = None
    return list(cut)


def _flags(text: str) -> int:
    if not text.isdecimal() or int(text) >= FLAGS_MAX:
        raise Refused(400, f"flags are a number of 64 bits, not {text!r}")
    return int(text)


def _parts(value: Any) -> tuple[bytes, int]:
    """The bytes and the flags of an entry, whoever wrote it."""
    if isinstance(value, dict) and value.keys() == {"value", "flags"}:
        flags = value["flags"]
        if type(flags) is int and 0 <= flags < FLAGS_MAX:
            return as_bytes(value["value"]), flags
    return as_bytes(value), 0


EVENTS_KEPT = 256
"""The latest events that are listed, as in Consul."""

SENDING_SECONDS = 5.0
"""Seconds that an event may take to be under way."""


class Events:
    """Events for all members: `event/`. They are broadcasts, so `coterie event` shows and sends the
    same.
    """

    def __init__(self, node: Node, changes: Changes) -> None:
        self._node = node
        self._changes = changes
        self._latest: deque[UserEvent] = deque(maxlen=EVENTS_KEPT)

    def endpoints(self) -> Endpoints:
        def named(question: ConsulQuestion) -> tuple[str, ...]:
            return (question.one("name"),)

        return {
            "PUT event/fire/": Endpoint(self.fire, scope="write", about=by_name),
            "GET event/list": Endpoint(self.list, always("events"), about=named),
        }

    async def fire(self, question: ConsulQuestion) -> Found:
        """Send an event to all members."""
        if any(question.one(name) for name in ("node", "service", "tag")):
            raise Refused(501, "An event goes to all members: node, service and tag select none.")
        reader, payload = self._node.broadcasts(question.name or None), as_value(question.body)
        with trio.move_on_after(SENDING_SECONDS):
            try:
                await self._node.broadcast(question.name, payload)
            except (TypeError, ValueError) as error:
                raise Refused(400, str(error)) from None
            async for event in reader:  # this member gets it too, with its number
                if not isinstance(event, UserEvent) or event.origin != self._node.name:
                    continue
                if event.payload == payload:  # another client may fire at the same time
                    return Found(_row(event))
        raise Refused(500, "the event could not be sent in time: too many are under way")

    def list(self, question: ConsulQuestion) -> Found:
        """The latest events, the oldest first."""
        name = question.one("name")
        found = [_row(each) for each in self._latest if name in ("", each.topic)]
        return Found(found, index=_index(found[-1]["ID"]) if found else 1, exact=True)

    async def follow(self) -> None:
        """Keep the latest events."""
        async for event in self._node.broadcasts():
            if isinstance(event, UserEvent):
                self._latest.append(event)
                self._changes.note("events")


def _index(id_: str) -> int:
    """The index of a list that ends with this event: both halves of its id, combined. By it clients
    know which events they have had. It does not rise with time.
    """
    number = UUID(id_).int
    return (number >> 64) ^ (number % 2**64) or 1


def _row(event: UserEvent) -> dict[str, Any]:
    """An event. Its id is the same at all members."""
    payload = b"" if event.payload is None else as_bytes(event.payload)
    return {
        "ID": str(uuid5(NAMESPACE_OID, f"{event.origin}/{event.boot}/{event.sequence}")),
        "Name": event.topic,
        "Payload": b64encode(payload).decode() if payload else None,
        "NodeFilter": "",
        "ServiceFilter": "",
        "TagFilter": "",
        "Version": 1,
        "LTime": event.sequence,
    }
