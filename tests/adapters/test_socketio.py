"""The Socket.IO managers, with real clients of uvicorn and of two forked gunicorn workers."""

import asyncio
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager
from itertools import permutations
from queue import Queue
from uuid import uuid4

import pytest
import socketio

from coterie.adapters import socketio as adapter
from coterie.adapters import topics
from coterie.adapters.socketio import AsyncCoterieManager, CoterieManager
from coterie.crdt.core.values import pack
from tests.marks import few
from tests.node.workers import clean_up

TIMEOUT = 30
SITE = "tests.adapters.socketio_site"


class Client(socketio.Client):
    def __init__(self, url):
        super().__init__(
            reconnection=False,
            handle_sigint=False,
            request_timeout=TIMEOUT,
            # Validating megabytes of text in Python is so slow that the client could miss a ping.
            websocket_extra_options={"skip_utf8_validation": True},
        )
        # With a new thread for each message, an attachment could overtake its event.
        trigger = self.eio._trigger_event
        self.eio._trigger_event = lambda *arguments, **_: trigger(*arguments, run_async=False)
        self.news = Queue()
        self.on("news", self.news.put)
        self.on("echo", lambda data: data)
        self.connect(url, transports=["websocket"], wait_timeout=TIMEOUT)

    def run(self, method, **args):
        return self.call("run", (method, args), timeout=TIMEOUT)

    def close(self):
        connection = self.eio.ws
        self.disconnect()
        connection.shutdown()


@pytest.fixture(scope="module")
def environment():
    application = f"socketio-{uuid4().hex[:8]}"
    yield os.environ | {"COTERIE_APPLICATION": application}
    clean_up(application)


@pytest.fixture(scope="module")
def clients(environment, pytestconfig):
    """Return one client for each of three server processes."""

    @contextmanager
    def serve(command):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            process = subprocess.Popen(
                [sys.executable, "-m", *command.format(listener.fileno()).split()],
                pass_fds=[listener.fileno()],
                env=environment,
                cwd=pytestconfig.rootpath,
                start_new_session=True,
            )
            try:
                yield f"http://127.0.0.1:{listener.getsockname()[1]}"
            finally:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    with ExitStack() as stack:
        asgi = stack.enter_context(serve(f"uvicorn --fd {{}} --factory {SITE}:asgi"))
        wsgi = stack.enter_context(
            serve(f"gunicorn -b fd://{{}} -w 2 --threads 8 --preload {SITE}:wsgi()")
        )
        found, deadline = {"asgi": Client(asgi)}, time.monotonic() + 2 * TIMEOUT
        stack.callback(found["asgi"].close)
        while len(found) < 3:
            assert time.monotonic() < deadline, "one worker accepts all connections"
            client = Client(wsgi)
            if found.setdefault(client.call("pid"), client) is client:
                stack.callback(client.close)
            else:
                client.close()
        yield [*found.values()]


@pytest.mark.parametrize(
    "data",
    [{"a": [1, None]}, {"file": b"\xff"}, "x" * 300_000, b"\xff" * 300_000],
    ids=["json", "binary", "large", "large_binary"],
)
def test_events_and_callbacks_cross_processes(clients, data):
    for sender in clients:
        sender.run("emit", event="news", data=data)
        assert [client.news.get(timeout=TIMEOUT) for client in clients] == [data] * 3
    for sender, receiver in permutations(clients, 2):
        assert sender.run("call", event="echo", data=data, to=receiver.get_sid()) == data
    assert all(client.news.empty() for client in clients)


def test_client_of_another_process_enters_and_leaves_a_room(clients):
    for sender, member in permutations(clients, 2):
        for method in "enter_room", "leave_room":
            sender.run(method, sid=member.get_sid(), room="room")
            sender.run("emit", event="news", data=method, to="room")
        assert member.news.get(timeout=TIMEOUT) == "enter_room"
        sender.run("call", event="echo", data=1, to=member.get_sid())
    assert all(client.news.empty() for client in clients)


EMITS = {
    "sync": "CoterieManager(write_only=True).emit('news', data)",
    "async": "asyncio.run(AsyncCoterieManager(write_only=True).emit('news', data))",
    "loop": "async def f(): CoterieManager(write_only=True).emit('news', data)\nasyncio.run(f())",
}


@pytest.mark.parametrize(
    ("emit", "size"), few(((emit, size) for size in (1, 2_000_000) for emit in reversed(EMITS)), 4)
)
def test_emitter_may_exit_right_after_the_emit(clients, environment, emit, size):
    statement = EMITS[emit]
    program = f"import asyncio\nfrom {adapter.__name__} import *\ndata = 'x' * {size}\n{statement}"
    subprocess.run([sys.executable, "-c", program], env=environment, check=True, timeout=60)
    assert [len(client.news.get(timeout=TIMEOUT)) for client in clients] == [size] * 3


def subscribed(channel):
    """Return a function that returns the next message on `channel`."""
    manager = CoterieManager(channel)
    manager._transport.topic.subscribe()
    return lambda: manager._decode(manager._transport.inbox.get(timeout=TIMEOUT))


def test_messages_keep_their_order_and_their_channel(node):
    receive, emitter = subscribed("order"), CoterieManager("order", write_only=True)
    CoterieManager("other", write_only=True).emit("news", "other")
    sent = ["x" * 200_000, *range(1500)]
    for data in sent:
        emitter.emit("news", data)
    assert [receive()["data"][0] for _ in sent] == sent


def test_malformed_and_pickled_messages_are_ignored(node):
    receive, pickled = subscribed("bad"), pickle.dumps({"method": "emit"})
    for payload in None, [], ["a", "message", 1], ["a", "part", b"", 0, 1, b"\xc1"]:
        node.broadcast("socketio bad", payload)
    for data in pickled, pack([pickled]), pack(["[1]"]), pack([]), pack(["{}", b""]):
        node.broadcast("socketio bad", ["a", "message", data])
        assert receive() == {}


def test_oversized_message_is_refused():
    with pytest.raises(ValueError, match="at most 16777216 bytes"):
        CoterieManager(write_only=True).emit("news", "x" * adapter.MAX_MESSAGE_BYTES)


def test_full_inbox_drops_messages_with_a_warning(node, monkeypatch, caplog):
    monkeypatch.setattr(adapter, "MAX_UNREAD_MESSAGES", 1)
    receive, deadline = subscribed("full"), time.monotonic() + TIMEOUT
    for data in range(2):
        CoterieManager("full", write_only=True).emit("news", data)
    while "dropping Socket.IO messages" not in caplog.text:
        assert time.monotonic() < deadline
        time.sleep(0.01)
    assert receive()["data"] == [0]


def test_starting_node_does_not_block_the_event_loop(node, monkeypatch):
    receive, started = subscribed("loop"), threading.Event()
    monkeypatch.setattr(topics, "shared_node", lambda: started.wait(TIMEOUT) and node)

    async def main():
        asyncio.get_running_loop().call_soon(started.set)
        CoterieManager("loop", write_only=True).emit("sync", 1)
        await AsyncCoterieManager("loop", write_only=True).emit("async", 1)

    asyncio.run(main())
    assert {receive()["event"], receive()["event"]} == {"sync", "async"}


def test_green_threads_are_refused():
    server = socketio.Server(async_mode="threading", client_manager=CoterieManager())
    server.async_mode = "gevent"
    with pytest.raises(RuntimeError, match="async_mode='threading'"):
        server.manager.initialize()
