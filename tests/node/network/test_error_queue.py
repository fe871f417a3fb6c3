"""Tests for ICMP errors with a real kernel.

Errors must be reported promptly, quote the original datagram, and never cause another datagram to
be lost.
"""

import errno
import os
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from coterie.gossip import Address, Peer, Timing, Transmit
from coterie.node import Config, Node
from coterie.node.configuration.key_derivation import cluster_key
from coterie.node.network import error_queue
from coterie.node.network.udp import bind
from tests.ports import reserve_port

pytestmark = pytest.mark.skipif(not error_queue.AVAILABLE, reason="only Linux has error queues")

LOOPBACKS = ["127.0.0.1", "::1"]


@pytest.fixture(params=LOOPBACKS)
def host(request: pytest.FixtureRequest) -> str:
    try:
        bind(Address(request.param, 0)).close()
    except OSError:
        pytest.skip(f"this host has no {request.param}")
    return str(request.param)


@pytest.fixture
def sock(host: str) -> Iterator[socket.socket]:
    with bind(Address(host, 0)) as sock:
        error_queue.enable(sock)
        yield sock


def address_of(sock: socket.socket) -> Address:
    return Address(*sock.getsockname()[:2])


def closed_address(host: str) -> Address:
    """Return an address at which no socket listens."""
    return Address(host, reserve_port())


async def read(sock: socket.socket) -> list[error_queue.IcmpError]:
    with trio.fail_after(5):
        await trio.lowlevel.wait_readable(sock)
    return error_queue.read(sock)


# Tests with a bare socket.


async def test_port_unreachable_error_quotes_the_datagram(sock: socket.socket, host: str) -> None:
    datagram = os.urandom(300)
    closed = closed_address(host)
    sock.sendto(datagram, closed)
    assert await read(sock) == [(errno.ECONNREFUSED, True, datagram, closed)]
    assert error_queue.read(sock) == []


async def test_error_quotes_a_prefix_of_a_large_datagram(sock: socket.socket, host: str) -> None:
    datagram = os.urandom(1200)
    sock.sendto(datagram, closed_address(host))
    (quoted,) = (error.quoted for error in await read(sock))
    assert datagram.startswith(quoted)
    assert len(quoted) >= 520


async def test_socket_is_not_readable_after_draining_the_queue(
    sock: socket.socket, host: str
) -> None:
    for number in range(20):
        with suppress(ConnectionRefusedError):
            sock.sendto(bytes([number]) * 50, closed_address(host))
    assert sum(error.is_refusal for error in await read(sock)) >= 10
    with trio.move_on_after(0.05) as waiting:
        await trio.lowlevel.wait_readable(sock)
    assert waiting.cancelled_caught, "a readable socket would make the event loop spin"


async def test_socket_without_error_queue_reports_no_errors(host: str) -> None:
    with bind(Address(host, 0)) as plain:
        plain.sendto(b"x" * 50, closed_address(host))
        await trio.sleep(0.01)
        assert error_queue.read(plain) == []


def test_other_errors_are_counted_by_name() -> None:
    class Queue:
        def __init__(self) -> None:
            self.remaining = [
                (errno.EHOSTUNREACH, 2), (errno.EMSGSIZE, 1), (errno.ECONNREFUSED, 1),
                (errno.ECONNREFUSED, 3), (99999, 2),
            ]  # fmt: skip

        def recvmsg(self, *_: int) -> tuple[bytes, list[tuple[int, int, bytes]], int, None]:
            if not self.remaining:
                raise BlockingIOError
            number, origin = self.remaining.pop(0)
            data = error_queue.EXTENDED_ERROR.pack(number, origin, 3, 3, 0, 0)
            truncated = (socket.IPPROTO_IP, error_queue.IP_RECVERR, data[:7])
            valid = (socket.IPPROTO_IP, error_queue.IP_RECVERR, data)
            return b"quoted", [truncated, (socket.SOL_SOCKET, 29, b"a timestamp"), valid], 0, None

    errors = error_queue.read(Queue())  # type: ignore[arg-type]
    assert [error.quoted for error in errors if error.is_refusal] == [b"quoted"]
    others = [error_queue.errno_name(error.number) for error in errors if not error.is_refusal]
    assert others == ["EHOSTUNREACH", "EMSGSIZE", "ECONNREFUSED", "other"]


def test_closed_socket_reports_no_errors(sock: socket.socket) -> None:
    sock.close()
    assert error_queue.read(sock) == []


# Tests with a node.


class RecordingSocket:
    """Wraps a real socket to record the sent datagrams and count the reads."""

    def __init__(self, real: Any) -> None:
        self.real = real
        self.sent: dict[bytes, float] = {}
        self.reads = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self.real, name)

    def sendto(self, data: bytes, address: tuple[str, int], /) -> int:
        self.sent[data] = trio.current_time()
        return int(self.real.sendto(data, address))

    def recvfrom(self, size: int, /) -> Any:
        self.reads += 1
        return self.real.recvfrom(size)


def config(host: str, **settings: Any) -> Config:
    bound = f"[{host}]:0" if ":" in host else f"{host}:0"
    return Config(name="node", bind=bound, secret="between us", profile="local", **settings)


def record_socket(node: Node) -> RecordingSocket:
    sock = RecordingSocket(node._runtime.driver.sock)
    node._runtime.driver.sock = sock
    return sock


async def join_and_crash(node: Node, host: str) -> None:
    """Join a member to `node`, then close its socket as if its process had crashed."""
    with bind(Address(host, reserve_port())) as sock:
        peer = Peer(
            name="ghost", address=address_of(sock), wall=lambda: 10**18,
            secret=cluster_key(b"between us", None),
            random=node._runtime.system.random(), entropy=os.urandom, timing=Timing.local(),
        )  # fmt: skip
        peer.start(0, [node.address])
        with trio.fail_after(30):
            while len(node.members()) < 2 or len(peer.members()) < 2:
                for effect in peer.effects():
                    if isinstance(effect, Transmit):
                        sock.sendto(*effect)
                await trio.sleep(0.001)
                try:
                    datagram, source = sock.recvfrom(65536)
                except BlockingIOError:
                    continue
                peer.receive(datagram, Address(*source[:2]), 1)


async def test_probe_to_a_closed_port_is_reported_promptly_with_the_exact_datagram(
    host: str, mock_clock: MockClock
) -> None:
    mock_clock.rate = 1
    async with Node(config(host)) as node:
        await join_and_crash(node, host)
        # From here on, time passes only when all tasks wait and no socket has woken a task.
        mock_clock.rate = 0
        mock_clock.autojump_threshold = 0
        peer, sock = node._runtime.peer, record_socket(node)
        assert peer is not None
        # On a busy host, late timers would add probes that are not pending.
        peer.components.prober._silence_watch.watch = lambda *_: None
        received: list[tuple[bytes, float]] = []
        probes: list[tuple[int, str]] = []
        refused, on_refused = (
            peer.report_port_unreachable,
            peer.components.prober.on_port_unreachable,
        )

        def record_error(quoted: bytes, now: int, destination: Address) -> None:
            received.append((quoted, trio.current_time()))
            refused(quoted, now, destination)

        peer.report_port_unreachable = record_error  # type: ignore[method-assign]

        def record_probe(sequence: int, now: int) -> None:
            target = peer.components.prober._find_pending(sequence)
            probes.append((sequence, target.target.name if target else ""))
            on_refused(sequence, now)

        peer.components.prober.on_port_unreachable = record_probe  # type: ignore[method-assign]
        with trio.fail_after(10):
            # There is no event to wait on, so poll.
            while not probes:  # noqa: ASYNC110
                await trio.sleep(0.002)
        assert {target for _, target in probes} == {"ghost"}
        for quoted, at in received:
            # A KeyError here means that the quoted bytes differ from the sent datagram.
            assert at == sock.sent[quoted], "the report must not wait for a timer"


async def test_icmp_errors_do_not_cause_a_busy_loop(host: str) -> None:
    async with Node(config(host)) as node:
        sock = record_socket(node)
        closed_port = closed_address(host)
        for number in range(200):
            node._runtime.driver.transmit(Transmit(b"%d" % number * 20, closed_port))
        await trio.sleep(0.05)
        before = sock.reads
        await trio.sleep(0.3)
        assert sock.reads - before < 30


async def test_icmp_error_does_not_drop_unrelated_datagrams(host: str, sock: socket.socket) -> None:
    closed_port = closed_address(host)
    async with Node(config(host)) as node:
        for number in range(100):
            node._runtime.driver.transmit(Transmit(b"lost", closed_port))
            node._runtime.driver.transmit(Transmit(b"%d" % number, address_of(sock)))
        arrived = [sock.recv(100) for _ in range(100)]
        assert arrived == [b"%d" % number for number in range(100)]
        assert node.statistics().undelivered == {}
        before = node.statistics().datagrams_received
        for number in range(100):
            node._runtime.driver.transmit(Transmit(b"lost", closed_port))
            sock.sendto(b"%d" % number, node.address)
            if number % 10 == 0:
                await trio.sleep(0.001)
        with trio.fail_after(5):
            while node.statistics().datagrams_received < before + 100:  # noqa: ASYNC110
                await trio.sleep(0.001)


@pytest.fixture
def unlimited_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lift the time limit of a drain, so that a busy host cannot cut it short."""
    monkeypatch.setattr("coterie.node.driver.driver.MAX_DRAIN_NS", 60_000_000_000)


@pytest.mark.usefixtures("unlimited_drain")
async def test_single_drain_reads_both_errors_and_datagrams(host: str, sock: socket.socket) -> None:
    async with Node(config(host)) as node:
        closed_port, before = closed_address(host), node.statistics()
        for number in range(10):
            node._runtime.driver.transmit(Transmit(b"%d" % number * 50, closed_port))
            sock.sendto(b"x", node.address)
        assert node._runtime.driver.drain()
        after = node.statistics()
        assert after.datagrams_received == before.datagrams_received + 10
        assert after.dropped["refusal unknown"] == 10


@pytest.mark.usefixtures("unlimited_drain")
async def test_queued_error_is_read_even_if_no_socket_call_fails(host: str) -> None:
    async with Node(config(host)) as node:
        real: Any = node._runtime.driver.sock
        node._runtime.driver.transmit(Transmit(b"x" * 50, closed_address(host)))
        assert real.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNREFUSED
        assert node._runtime.driver.drain()
        assert node.statistics().dropped == {"refusal unknown": 1}


@pytest.mark.parametrize("name", ["ENETUNREACH", "EHOSTUNREACH", "EPERM", "EMSGSIZE", "ENOBUFS"])
async def test_unsendable_datagram_is_counted_and_dropped(name: str) -> None:
    class Broken(RecordingSocket):
        def sendto(self, data: bytes, address: tuple[str, int], /) -> int:
            attempts.append(data)
            raise OSError(getattr(errno, name), name)

    attempts: list[bytes] = []
    async with Node(config("127.0.0.1")) as node:
        # The first error may belong to an earlier datagram, so the driver retries.
        original = node._runtime.driver.sock
        node._runtime.driver.sock = Broken(original)
        node._runtime.driver.transmit(Transmit(b"x", closed_address("127.0.0.1")))
        assert attempts == [b"x", b"x"], "the send must be retried once"
        assert node.statistics().undelivered == {name: 1}
        node._runtime.driver.sock = original
        node.counter("visits").increment()
        await node.sync(acks=1, timeout=1.0)


async def test_send_is_not_retried_when_the_buffer_is_full() -> None:
    class Full(RecordingSocket):
        def sendto(self, data: bytes, address: tuple[str, int], /) -> int:
            attempts.append(data)
            raise BlockingIOError(errno.EAGAIN, "full")

    attempts: list[bytes] = []
    async with Node(config("127.0.0.1")) as node:
        original, node._runtime.driver.sock = (
            node._runtime.driver.sock,
            Full(node._runtime.driver.sock),
        )
        node._runtime.driver.transmit(Transmit(b"x", closed_address("127.0.0.1")))
        node._runtime.driver.sock = original
        assert attempts == [b"x"]
        assert node.statistics().undelivered == {"EAGAIN": 1}


async def test_effects_caused_by_an_icmp_error_are_performed_immediately(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An ICMP error can surface during a send, and add effects while earlier ones are performed."""
    sent: list[Transmit] = []
    async with Node(config("127.0.0.1")) as node:
        peer = node._runtime.peer
        assert peer is not None
        more = Transmit(b"more", closed_address("127.0.0.1"))
        lists: Iterator[list[Any]] = iter([[Transmit(b"first", more.destination)], [more], []])
        transmit: Callable[[Transmit], None] = sent.append
        with monkeypatch.context() as patch:
            patch.setattr(peer, "effects", lambda: next(lists))
            patch.setattr(node._runtime.driver, "transmit", transmit)
            node._runtime.driver.perform()
        assert [effect.datagram for effect in sent] == [b"first", b"more"]
