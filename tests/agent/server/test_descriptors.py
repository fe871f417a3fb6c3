"""Tests for the limit on open files: its default, accept queues, eviction and health checks."""

import socket
import subprocess
import sys
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import pytest
import trio
import trio.testing

from coterie import Node
from coterie.agent.embedded import Endpoint
from coterie.agent.process.listeners import listen, listen_unix
from coterie.agent.server import connections
from coterie.agent.server.connections import IDLE_TIMEOUT_SECONDS, ListenerOptions, Server
from coterie.gossip import Address
from coterie.node.discovery import check_runners, checks, descriptors
from tests.marks import unix_only
from tests.node.trio_nodes import config
from tests.waiting import eventually

REQUEST = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"

PRINT_LIMIT_AT_START = """
import resource, sys
from coterie.agent import daemon
from coterie.node import Config

def print_limit(config):
    print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
    sys.exit()

resource.setrlimit(resource.RLIMIT_NOFILE, (int(sys.argv[1]), 4096))
daemon.open_listeners = print_limit
daemon.run(Config(name="a", secret="s", http="127.0.0.1:0", consul=sys.argv[2] or None))
"""


@unix_only("resource limits")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("soft", "consul", "expected"),
    [(1024, "", 4096), (512, "", 512), (2048, "", 2048), (1024, "127.0.0.1:0", 1024)],
)
def test_daemon_raises_only_the_default_limit_and_leaves_it_to_consul(soft, consul, expected):
    command = [sys.executable, "-c", PRINT_LIMIT_AT_START, str(soft), consul]
    assert int(subprocess.check_output(command, timeout=60)) == expected


@pytest.mark.skipif(sys.platform != "linux", reason="other systems limit the queue to 128")
@pytest.mark.parametrize("kind", ["tcp", "unix", "attach"])
def test_accept_queue_holds_a_burst(kind, tmp_path, monkeypatch):
    if min(socket.SOMAXCONN, int(Path("/proc/sys/net/core/somaxconn").read_bytes())) < 2000:
        pytest.skip("the system limits the queue")
    monkeypatch.chdir(tmp_path)
    family, address = socket.AF_UNIX, "api"
    with ExitStack() as stack:
        if kind == "tcp":
            listener = stack.enter_context(listen(Address("127.0.0.1", 0)))
            family, address = listener.family, listener.getsockname()
        elif kind == "unix":
            stack.enter_context(listen_unix(Path(address)))
        else:
            endpoint = Endpoint("http", Path(address))
            endpoint.bind()
            stack.callback(endpoint.close)
        # A connection stays in the queue after its client has closed it.
        for _ in range(2000):
            with socket.socket(family) as client:
                client.settimeout(10)
                client.connect(address)


async def app(scope, receive, send):
    """Respond with 200. The response to ``/stream`` never ends."""
    is_stream = scope["path"] == "/stream"
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": b"x", "more_body": is_stream})
    if is_stream:
        await trio.sleep_forever()


@asynccontextmanager
async def serving(max_connections):
    """Run a server, and yield a function that connects a client without a checkpoint."""

    def connect(request=b""):
        client = stack.enter_context(socket.create_connection(listener.getsockname()))
        client.sendall(request)
        return stack.enter_context(trio.socket.from_stdlib_socket(client))

    with listen(Address("127.0.0.1", 0)) as listener, ExitStack() as stack, trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            server = Server(max_connections, IDLE_TIMEOUT_SECONDS)
            nursery.start_soon(server.accept, listener, ListenerOptions(nursery, app))
            yield connect
            nursery.cancel_scope.cancel()


async def test_connection_with_an_unread_request_is_not_evicted(monkeypatch):
    monkeypatch.setattr(connections, "FIRST_REQUEST_SECONDS", 0.0)
    read = connections.Http1.run
    may_read = trio.Event()

    async def read_late(self):
        self._on_idle()
        await may_read.wait()
        return await read(self)

    monkeypatch.setattr(connections.Http1, "run", read_late)
    async with serving(1) as connect:
        clients = [connect(REQUEST), connect(REQUEST)]
        await trio.testing.wait_all_tasks_blocked(0.01)
        may_read.set()
        for client in clients:
            assert b" 200 " in await client.recv(1000)


async def test_new_connection_has_time_to_send_its_request(monkeypatch):
    monkeypatch.setattr(connections, "FIRST_REQUEST_SECONDS", 60.0)
    async with serving(1) as connect:
        first = connect()
        await trio.testing.wait_all_tasks_blocked(0.01)
        second = connect(REQUEST)
        await trio.testing.wait_all_tasks_blocked(0.01)
        await first.send(REQUEST)
        assert b" 200 " in await first.recv(1000)
        assert b" 200 " in await second.recv(1000)


async def test_silent_connections_delay_a_client_only_once(mock_clock):
    mock_clock.autojump_threshold = 0.005
    async with serving(2) as connect:
        for _ in range(10):
            connect()
        assert b" 200 " in await connect(REQUEST).recv(1000)
        assert trio.current_time() < 2 * connections.FIRST_REQUEST_SECONDS


async def test_servers_share_the_descriptors(monkeypatch):
    monkeypatch.setattr(descriptors, "file_limit", lambda: 80)
    stream = REQUEST.replace(b"/", b"/stream", 1)
    async with serving(40) as connect_first, serving(40) as connect_second:
        for connect in [connect_first] * 20 + [connect_second] * 20:
            assert b" 200 " in await connect(stream).recv(1000)
        waiting = connect_second(stream)
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert not waiting.is_readable()


async def test_idle_connections_of_one_server_make_way_for_another_server(monkeypatch):
    monkeypatch.setattr(descriptors, "file_limit", lambda: 80)
    stream = REQUEST.replace(b"/", b"/stream", 1)
    async with serving(40) as connect_first, serving(40) as connect_second:
        for _ in range(40):
            assert b" 200 " in await connect_first(REQUEST).recv(1000)
        for _ in range(40):
            assert b" 200 " in await connect_second(stream).recv(1000)


@pytest.mark.parametrize(("clients", "expected"), [(0, 50), (128, 32)])
async def test_checks_use_only_descriptors_that_clients_leave(clients, expected, monkeypatch):
    running = []

    async def hang(check):
        running.append(check)
        await trio.sleep_forever()

    monkeypatch.setattr(descriptors, "file_limit", lambda: 256)
    monkeypatch.setattr(check_runners, "check_tcp", hang)
    monkeypatch.setattr(checks, "MAX_FIRST_RUN_DELAY_SECONDS", 0.0)
    budget = descriptors.descriptor_budget()
    budget.add_connections(clients)
    check = {"tcp": "127.0.0.1:1", "interval": "60s", "timeout": "60s"}
    services = {f"s{number}": {"check": check} for number in range(50)}
    async with Node(config("a", services=services)):
        await eventually(lambda: len(running) >= expected)
        await trio.testing.wait_all_tasks_blocked()
        assert len(running) == expected
        budget.add_connections(110)
        assert not budget.has_room_for_connection()
