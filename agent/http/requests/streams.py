"""Streams of server-sent events.

While there are no events, a stream sends a comment every `KEEP_ALIVE` seconds, so that its reader
can tell silence from a dead connection. It ends when the node leaves.
"""

from __future__ import annotations

import json
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from typing import Any, NamedTuple

import trio
from starlette.responses import Response

from coterie.agent.http.requests.bodies import Stream, plain_key, shown
from coterie.agent.http.requests.serializers import event_object, instance_object
from coterie.gossip import MemberEvent, UserEvent, UserEventsLost
from coterie.node.coordination.presence import Arrived, Departed
from coterie.node.errors import NodeClosed
from coterie.node.subscriptions import (
    CounterChanged,
    ElementAdded,
    ElementRemoved,
    EntryDeleted,
    EntryPut,
    InTurn,
    Lagged,
    Reader,
    Snapshot,
    ValueChanged,
)

EVENTS = "text/event-stream"

KEEP_ALIVE = 10.0
"""Seconds without an event after which a stream sends a comment."""


KINDS: Mapping[type, str] = {
    UserEvent: "event",
    UserEventsLost: "lost",
    Snapshot: "snapshot",
    CounterChanged: "changed",
    ValueChanged: "changed",
    ElementAdded: "added",
    ElementRemoved: "removed",
    EntryPut: "put",
    EntryDeleted: "deleted",
    Lagged: "lagged",
    Arrived: "arrived",
    Departed: "departed",
}
"""What clients call the events whose fields they get."""

UNTOLD = ("boot", "size")
"""Fields that they do not get."""


def stream(reader: Reader[Any], end: Callable[[], None] = lambda: None) -> Response:
    """The events of a reader, until the node leaves or the client goes; then `end` is called."""
    return Stream(texts(InTurn(reader)), EVENTS, end)


class Long(NamedTuple):
    """An event that is too long to be made at once."""

    texts: Iterator[str]
    """Its JSON. Other tasks run after each part."""


async def texts(
    reader: AsyncIterator[Any], position: Callable[[], str] = lambda: ""
) -> AsyncGenerator[str, None]:
    """Server-sent events, with a comment at once and whenever there is none for a while. Each has
    the `position` after it as its id, where there is one.
    """
    yield ": here\n\n"
    while True:
        event = None
        with trio.move_on_after(KEEP_ALIVE):
            try:
                event = await anext(reader)
            except (StopAsyncIteration, NodeClosed):
                return
        if event is None:
            yield ": still here\n\n"
            continue
        content = ""
        if isinstance(event, Long):
            yield "data: "
            for text in event.texts:
                yield text
        else:
            content = json.dumps(stream_object(event), ensure_ascii=False, allow_nan=False)
            content = f"data: {content}"
        at = position()
        yield f"{content}\n" + (f"id: {at}\n\n" if at else "\n")


def stream_object(event: Any) -> dict[str, Any]:
    """An item of a stream as JSON; a dictionary is JSON already."""
    match event:
        case dict():
            return event
        case list():
            return {"kind": "instances", "instances": [*map(instance_object, event)]}
        case MemberEvent():
            return {"kind": "member", **event_object(event)}
        case logging.LogRecord():
            return {"kind": "log", "level": event.levelname, "message": event.getMessage()}
    content = {"kind": KINDS[type(event)]}
    for name in event.__slots__:
        if name not in UNTOLD:
            content[name] = (plain_key if name == "key" else shown)(getattr(event, name))
    return content
