"""The service `coterie.v1.Data`: reads, writes and watches of all types."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

import trio

from coterie.agent.grpc.framing import Failure, Status, refusals
from coterie.agent.grpc.streaming import Messages, ServiceCalls, parts, stream, timeout, told
from coterie.agent.grpc.values import fill, from_message, to_message, v1
from coterie.agent.http.entries import selected
from coterie.agent.http.requests.bodies import acks
from coterie.agent.http.values import type_of
from coterie.crdt import BoundedCounter, GCounter, LWWMap, ORSet, PNCounter, Replicated
from coterie.crdt.schema import TYPES
from coterie.node import internal_api as inner
from coterie.node.json_values import plain_key
from coterie.node.pickle_policy import is_unpickled
from coterie.node.subscriptions import (
    Beginning,
    Change,
    CounterChanged,
    ElementAdded,
    ElementRemoved,
    EntryDeleted,
    EntryPut,
    InParts,
    Lagged,
    ValueChanged,
)

ITEMS_AT_ONCE = 200
"""Items that are read before other tasks run, which takes about a millisecond."""

VALUES_BYTES_MAX = 64 * 1024 * 1024
"""Bytes of the values that one call asks for. A request has room for a million names, and may have
that of a large map again and again. A single value may be larger."""

KINDS = {kind.NAME: kind for kind in TYPES.values()}

COUNTERS = PNCounter, GCounter, BoundedCounter


class DataCalls(ServiceCalls):
    # Reads.

    async def get(self, request: Any) -> Any:
        """Several values by name."""
        await inner.sort(self.node)
        response, size = v1.GetResponse(), 0
        for name in request.names:
            if size > VALUES_BYTES_MAX:
                text = f"the values have more than {VALUES_BYTES_MAX} bytes together: ask for fewer"
                raise Failure(Status.RESOURCE_EXHAUSTED, text)
            value = await self._named(name)
            size += value.ByteSize()
            response.values.append(value)
        return response

    async def _named(self, name: str) -> Any:
        """One value. Other tasks run while a large one is read."""
        with refusals():
            kind = type_of(self.node, name)
            if kind is None:
                return v1.NamedValue(name=name)
            value = self.node.open_value(name, kind)
        made = v1.NamedValue(name=name, type=_type(kind))
        if isinstance(value, ORSet):
            made.value.list_value.SetInParent()
            for number, element in enumerate(value.walk(), 1):
                fill(made.value.list_value.values.add(), element)
                await _pause(number)
        elif isinstance(value, LWWMap):
            made.value.map_value.SetInParent()
            for number, (key, item) in enumerate(value.walk(), 1):
                fill(made.value.map_value.entries[plain_key(key)], item)
                await _pause(number)
        else:
            fill(made.value, value.value)
        return made

    async def get_entries(self, request: Any) -> Messages:
        """The entries of a map that the request selects."""
        await inner.sort(self.node)
        with refusals():
            stop = request.stop if request.HasField("stop") else None
            entries = self.node.map(request.name)
            pairs = selected(entries, request.prefix, request.start, stop)
        chosen = islice(pairs, request.limit or None)
        found = (v1.Entry(key=plain_key(key), value=to_message(value)) for key, value in chosen)
        return stream(parts(found, lambda part: v1.GetEntriesResponse(entries=part)))

    async def list(self, request: Any) -> Messages:
        """The names in use, each with its type."""
        await inner.sort(self.node)
        with refusals():
            types = inner.peer(self.node).store.types(request.prefix)
        names = (v1.Name(name=name, type=_type(kind)) for name, kind in types)
        return stream(parts(names, lambda part: v1.ListResponse(names=part)))

    # Writes.

    async def write(self, request: Any) -> Any:
        """Change values as one batch, and answer when as many members hold it as asked for."""
        wanted, seconds = acks(request.acks) if request.acks else None, timeout(request)
        await inner.sort(self.node)
        with refusals(), inner.looking(self.node), self.node.batch():
            results = [self._change(change) for change in request.changes]
        if wanted is not None:
            await self.node.sync(acks=wanted, timeout=seconds)
        return v1.WriteResponse(results=results)

    def _change(self, change: Any) -> Any:
        """Make one change, and return its result."""
        name = change.WhichOneof("change")
        if name is None:
            raise Failure(
                Status.INVALID_ARGUMENT, f"it is not said what changes in {change.name!r}"
            )
        value, what = self._open(change, name), getattr(change, name)
        if name != "register" and _ttl(change) is not None:
            text = "ttl_seconds is for a register; sets and maps have it in their own change"
            raise Failure(Status.INVALID_ARGUMENT, text)
        match name:
            case "counter" | "gcounter" | "bounded":
                _count(value, what)
                return to_message(value.value)
            case "flag":
                value.enable() if what else value.disable()
            case "register":
                value.set(from_message(what), ttl=_ttl(change))
            case "mvregister":
                value.set(from_message(what))
            case "set":
                if what.clear:
                    value.clear()
                for element in what.remove:
                    value.discard(from_message(element))
                for element in what.add:
                    value.add(from_message(element), ttl=_ttl(what))
            case "map":
                for key in what.delete:
                    with suppress(KeyError):
                        value.delete(key)
                if what.put:
                    pairs = {key: from_message(item) for key, item in what.put.items()}
                    if any(is_unpickled(change.name, item) for item in pairs.values()):
                        text = (
                            f"only members may write bytes to {change.name!r}: they are unpickled"
                        )
                        raise Failure(Status.PERMISSION_DENIED, text)
                    value.update(pairs, ttl=_ttl(what))
            case "ormap":
                for key in what.delete:
                    with suppress(KeyError):
                        value.delete(key)
        return v1.Value()

    def _open(self, change: Any, name: str) -> Any:
        """The value that is changed, which may lie within a map of values."""
        if not change.path:
            return self.node.open_value(change.name, KINDS[name])
        *way, last = change.path
        around = self.node.ormap(change.name)
        for key in way:
            around = around.map(key)
        if KINDS[name].KIND not in around.INSIDE:
            raise Failure(Status.INVALID_ARGUMENT, f"an ormap has no values of type {name}")
        return around.map(last) if name == "ormap" else getattr(around, name)(last)

    async def drop(self, request: Any) -> Any:
        """Remove everything under a name; a large value in steps."""
        await inner.sort(self.node)
        with refusals():
            if type_of(self.node, request.name) is None:
                raise Failure(Status.NOT_FOUND, f"there is nothing under {request.name!r}")
            while inner.drop_some(self.node, request.name):
                await inner.sort(self.node)
                await trio.lowlevel.checkpoint()
            with suppress(KeyError):  # another client has dropped the rest
                self.node.drop(request.name)
        return v1.DropResponse()

    # Changes.

    async def watch(self, request: Any) -> Messages:
        """The values whose names have a prefix, then each change."""
        await inner.sort(self.node)
        with refusals():
            watcher = self.node.watch(request.prefix, since=request.since or None)

        def events(change: Change | Beginning) -> Iterator[Any]:
            yield from self._told(change)
            if watcher.caught_up:
                yield v1.WatchEvent(position=watcher.position)

        def tell(change: Change | Beginning) -> Iterator[Any]:
            return parts(events(change), lambda part: v1.WatchResponse(events=part))

        return told(InParts(watcher), tell, v1.WatchResponse())

    def _told(self, change: Change | Beginning) -> Iterator[Any]:
        """A change as events."""
        match change:
            case Beginning():
                yield v1.WatchEvent(snapshot=v1.Snapshot())
                for name, value in change.values:
                    yield from self._contents(name, value)
            case Lagged():
                yield v1.WatchEvent(lagged=change.missed)
            case ElementAdded() | ElementRemoved():
                element = v1.SetElement(name=change.name, element=to_message(change.element))
                is_there = isinstance(change, ElementAdded)
                yield v1.WatchEvent(**{"added" if is_there else "removed": element})
            case EntryPut():
                yield _put(change.name, change.key, change.value)
            case EntryDeleted():
                gone = v1.MapKey(name=change.name, key=plain_key(change.key))
                yield v1.WatchEvent(deleted=gone)
            case CounterChanged() | ValueChanged():
                yield _changed(change.name, type_of(self.node, change.name), change.value)

    def _contents(self, name: str, value: Replicated) -> Iterator[Any]:
        """A value that was there before, as the changes that make it."""
        if isinstance(value, ORSet):
            for element in value.walk():
                told = v1.SetElement(name=name, element=to_message(element))
                yield v1.WatchEvent(added=told)
        elif isinstance(value, LWWMap):
            for key, item in value.walk():
                yield _put(name, key, item)
        else:
            yield _changed(name, type(value), value.value)


async def _pause(number: int) -> None:
    """Let other tasks run, once in `ITEMS_AT_ONCE` items."""
    if number % ITEMS_AT_ONCE == 0:
        await trio.lowlevel.checkpoint()


def _type(kind: type[Replicated]) -> str:
    """The name that a type has in the `.proto` file."""
    return f"TYPE_{kind.NAME.upper()}"


def _put(name: str, key: str | bytes, value: Any) -> Any:
    entry = v1.MapEntry(name=name, key=plain_key(key), value=to_message(value))
    return v1.WatchEvent(put=entry)


def _changed(name: str, kind: type[Replicated] | None, value: Any) -> Any:
    type_ = "TYPE_UNSPECIFIED" if kind is None else _type(kind)
    named = v1.NamedValue(name=name, type=type_, value=to_message(value))
    return v1.WatchEvent(changed=named)


def _count(counter: Any, change: Any) -> None:
    """Change a counter of any type."""
    if not isinstance(counter, BoundedCounter) and change.reset:
        if not isinstance(counter, PNCounter):
            raise ValueError("a gcounter cannot be reset: it only grows")
        counter.reset()
    if change.increment >= 0:
        counter.increment(change.increment)
    elif isinstance(counter, GCounter):
        raise ValueError("a gcounter only grows")
    else:
        counter.decrement(-change.increment)
    if isinstance(counter, BoundedCounter):  # it may pass on what it has just added
        for member, amount in change.transfer.items():
            counter.transfer(amount, member)


def _ttl(change: Any) -> float | None:
    return change.ttl_seconds if change.HasField("ttl_seconds") else None
