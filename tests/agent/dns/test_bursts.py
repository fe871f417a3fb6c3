"""Slow DNS responses do not keep other tasks from running."""

import socket

import trio

from coterie.agent.dns import server


async def test_slow_datagram_ends_its_batch(mock_clock):
    events = []

    def respond(_):
        events.append("response")
        mock_clock.jump(1)

    with (
        socket.socket(type=socket.SOCK_DGRAM) as sock,
        socket.socket(type=socket.SOCK_DGRAM) as client,
    ):
        sock.bind(("127.0.0.1", 0))
        sock.setblocking(False)
        for _ in range(10):
            client.sendto(b"query", sock.getsockname())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server._serve_udp, sock, respond)
            while events.count("response") < 10:
                await trio.lowlevel.checkpoint()
                events.append("other")
            nursery.cancel_scope.cancel()
    assert "response " * 3 not in " ".join(events)
