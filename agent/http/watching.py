"""Changes of data as server-sent events.

The first event has all values, unless the client has seen them: after a break, a browser sends the
`id` of the last event that it got in ``Last-Event-ID``, and the stream goes on there.

All values can be many megabytes. So they are read and sent in parts, and the member answers others
in between. What changes meanwhile comes after them.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from coterie.agent.http.entries import pairs
from coterie.agent.http.requests.bodies import (
    Stream,
    gathered,
    plain,
    plain_key,
    shown,
    slices,
    to_json,
)
from coterie.agent.http.requests.problems import Problem, refusals
from coterie.agent.http.requests.routing import Resource, route
from coterie.agent.http.requests.schemas import described
from coterie.agent.http.requests.streams import EVENTS, Long, texts
from coterie.crdt import LWWMap, ORMap, ORSet, Replicated
from coterie.node import internal_api as inner
from coterie.node.subscriptions import Beginning, Change, InParts, Lagged, Snapshot, Watcher


class WatchRoutes(Resource):
    @route("GET /v1/watch", "read", "?name|prefix")
    @described(query={"name": str, "prefix": str}, media=EVENTS)
    async def watch(self, request: Request) -> Response:
        """The value called ``?name=``, or all whose names begin with ``?prefix=``, and then each
        change. A client that is too slow gets all values again.
        """
        name, prefix = (request.query_params.get(key) for key in ("name", "prefix"))
        if name is not None and prefix is not None:
            raise Problem(400, "name is for one value, and prefix for several: not both")
        since = request.headers.get("last-event-id") or None
        await inner.sort(self.node)
        with refusals():
            watcher = self.node.watch(name or prefix or "", since=since)
        return Stream(texts(Told(InParts(watcher), name), lambda: _position(watcher)), EVENTS)


@dataclass
class Told(AsyncIterator[Change | Long]):
    """What a client is told. A watcher has the changes of all names that begin like `name`."""

    changes: InParts
    name: str | None

    async def __anext__(self) -> Change | Long:
        """The next change, or all values."""
        while True:
            change = await anext(self.changes)
            if isinstance(change, Beginning):
                values = (pair for pair in change.values if self._is_for(pair[0]))
                return Long(gathered(_snapshot(values)))
            assert not isinstance(change, Snapshot), "it is read in parts"
            if isinstance(change, Lagged) or self._is_for(change.name):
                return change

    def _is_for(self, name: str) -> bool:
        return self.name in (None, name)


def _snapshot(values: Iterable[tuple[str, Replicated]]) -> Iterator[str]:
    """The event with all values, in short texts."""
    yield '{"kind": "snapshot", "values": {'
    before = ""
    for name, value in values:
        yield f"{before}{to_json(name)}: "
        yield from _value(value)
        before = ", "
    yield "}}"


def _value(value: Replicated) -> Iterator[str]:
    items: Iterator[Any]
    match value:
        case ORSet():
            opening, closing, items = "[", "]", map(plain, value.walk())
        case LWWMap():
            opening, closing = "{", "}"
            items = ((plain_key(key), plain(entry)) for key, entry in value.walk())
        case ORMap():
            opening, closing, items = "{", "}", pairs(value)
        case _:
            yield to_json(shown(value.value))
            return
    yield opening
    before = ""
    for text in slices(items, list if opening == "[" else dict):
        yield before + text
        before = ","
    yield closing


def _position(watcher: Watcher) -> str:
    """Where a client can go on after this event; empty in the middle of several changes."""
    return watcher.position if watcher.caught_up else ""
