"""What the streams of gRPC calls have in common."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator
from typing import Any

import trio

from coterie.agent.grpc.framing import Failure, Status
from coterie.agent.http.requests import streams
from coterie.node.errors import NodeClosed
from coterie.node.node import Node
from coterie.node.subscriptions import YET

TIMEOUT = 5.0
"""Seconds in which other members have to answer, unless the client says otherwise."""

PART_BYTES = 16 * 1024
"""Bytes of items that a message of a long answer has; other tasks run before the next one is made.
To make one takes some milliseconds.
"""

Messages = AsyncGenerator[Any, None]
"""The messages of a stream."""


class ServiceCalls:
    """The calls of one service: a method for each."""

    def __init__(self, node: Node) -> None:
        self.node = node


def parts(items: Iterable[Any], make: Callable[[list[Any]], Any]) -> Iterator[Any]:
    """Messages that `make` makes of the items, with some of them in each."""
    part: list[Any] = []
    size = 0
    for item in items:
        part.append(item)
        size += item.ByteSize()
        if size >= PART_BYTES:
            yield make(part)
            part, size = [], 0
    if part:
        yield make(part)


def timeout(request: Any) -> float:
    """The `timeout_seconds` of a request, to be checked before anything happens."""
    seconds: float = request.timeout_seconds
    if not request.HasField("timeout_seconds"):
        return TIMEOUT
    if not 0 <= seconds < math.inf:
        raise Failure(Status.INVALID_ARGUMENT, f"timeout_seconds: {seconds} is no time to wait")
    return seconds


async def stream(messages: Iterable[Any]) -> Messages:
    """Messages that are made as they are sent."""
    for message in messages:
        yield message


async def told(
    reader: AsyncIterator[Any],
    tell: Callable[[Any], Iterator[Any]],
    nothing: Any,
    first: Iterable[Any] = (),
) -> Messages:
    """The `first` messages, and then those that `tell` makes of each item of a reader, until its
    node leaves, which is a `NodeClosed`. While there is no item, `nothing` is sent at times.
    """
    for message in first:
        yield message
    while True:
        item: Any = YET
        with trio.move_on_after(streams.KEEP_ALIVE):
            try:
                item = await anext(reader)
            except StopAsyncIteration:
                raise NodeClosed("the node has left") from None
        for message in (nothing,) if item is YET else tell(item):
            yield message
