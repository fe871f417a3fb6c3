"""Answers DNS questions over UDP and TCP."""

from __future__ import annotations

import logging
import socket
import sys
from collections.abc import Callable
from contextlib import suppress

import trio

from coterie.agent.dns.responder import Responder
from coterie.agent.dns.zone import Zone
from coterie.node import internal_api as inner
from coterie.node.log_events import log_event
from coterie.node.node import Node

log = logging.getLogger("coterie.dns")

QUESTION_SHOWN = 300
"""The most bytes of a question in the log."""

QUERY_MAX = 4096
"""The most bytes of a question: they have a name of 255 and some options."""

AT_A_TIME = 32
"""Datagrams that are answered before other tasks run: a flood of questions delays no probe."""

CONNECTIONS_MAX = 64
"""The most TCP connections; others wait."""

IDLE_SECONDS = 10.0
"""Seconds after which a connection without a question is closed (RFC 7766: a few)."""

SHORTAGE_SECONDS = 0.1
"""Seconds after which a connection that could not be accepted is tried again."""

ANCILLARY_MAX = 64
"""The most bytes of what the kernel tells of a datagram."""

IP_PKTINFO = 8 if sys.platform == "linux" else 26
"""Has the kernel tell to which of its IPv4 addresses a datagram came; Python does not name it."""


async def serve(
    datacenter: str,
    datagrams: socket.socket,
    listener: socket.socket,
    node: Node,
    ready: trio.Event,
) -> None:
    """Answer for ever; until `ready` is set, that there is no answer yet."""
    services = inner.peer(node).services
    answers = Responder(Zone(node, datacenter), ready.is_set, lambda: services.is_stale)

    async def begin() -> None:
        await ready.wait()
        answers.changed()

    async def follow_members() -> None:
        async for _ in node.events():
            answers.changed()

    unfollow = node.services.follow(lambda _: answers.changed())
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(begin)
            nursery.start_soon(follow_members)
            nursery.start_soon(_answer_datagrams, datagrams, _guarded(answers.datagram))
            nursery.start_soon(_accept, listener, _guarded(answers.message))
    finally:
        unfollow()


def _guarded(answer: Callable[[bytes], bytes | None]) -> Callable[[bytes], bytes | None]:
    """The same, where an error costs the answer to one question, and not those to others."""

    def guarded(data: bytes) -> bytes | None:
        try:
            return answer(data)
        except Exception:
            log.exception(
                "the DNS question %s was not answered",
                data[:QUESTION_SHOWN],
                extra=log_event("dns.question_failed", "question"),
            )
            return None

    return guarded


def tell_addresses(sock: socket.socket) -> None:
    """Have the kernel tell to which address of this machine each datagram came, if it can."""
    with suppress(OSError, AttributeError):
        if sock.family == socket.AF_INET:
            sock.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
        else:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)


async def _answer_datagrams(sock: socket.socket, answer: Callable[[bytes], bytes | None]) -> None:
    """Answer each datagram from the address to which it came: clients expect that."""
    tell_addresses(sock)
    while True:
        await trio.lowlevel.wait_readable(sock)
        for _ in range(AT_A_TIME):
            try:
                data, told, _, client = sock.recvmsg(QUERY_MAX, ANCILLARY_MAX)
            except BlockingIOError:
                break
            except OSError:  # an earlier answer was refused
                continue
            reply = answer(data)
            if reply is not None:
                with suppress(OSError):  # it is lost, and asked for again
                    sock.sendmsg([reply], [*map(_from_there, told)], 0, client)


def _from_there(told: tuple[int, int, bytes]) -> tuple[int, int, bytes]:
    """What the kernel told of a datagram, for the answer to it. By its first four bytes an IPv4
    answer would leave through the same network card, whatever the routes are.
    """
    level, kind, data = told
    return level, kind, bytes(4) + data[4:] if level == socket.IPPROTO_IP else data


async def _accept(listener: socket.socket, answer: Callable[[bytes], bytes | None]) -> None:
    own, room = trio.socket.from_stdlib_socket(listener.dup()), trio.Semaphore(CONNECTIONS_MAX)
    async with trio.open_nursery() as nursery, trio.SocketListener(own) as incoming:
        while True:
            await room.acquire()
            try:
                stream = await incoming.accept()
            except OSError:  # no descriptor, or no memory
                room.release()
                await trio.sleep(SHORTAGE_SECONDS)
            else:
                nursery.start_soon(_converse, stream, answer, room)


async def _converse(
    stream: trio.SocketStream, answer: Callable[[bytes], bytes | None], room: trio.Semaphore
) -> None:
    """Answer the questions of one connection, each with its length before it."""
    buffer = bytearray()
    try:
        async with stream:
            while True:
                with trio.fail_after(IDLE_SECONDS):
                    while len(buffer) < 2 or len(buffer) < 2 + int.from_bytes(buffer[:2]):
                        received = await stream.receive_some(QUERY_MAX)
                        if not received:
                            return
                        buffer += received
                    end = 2 + int.from_bytes(buffer[:2])
                    reply = answer(bytes(buffer[2:end]))
                    del buffer[:end]
                    if reply is None:
                        return
                    await stream.send_all(len(reply).to_bytes(2) + reply)
    except (trio.TooSlowError, trio.BrokenResourceError):
        pass
    finally:
        room.release()
