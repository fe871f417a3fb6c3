"""The web examples share their state across workers, even when workers are killed or replaced."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from urllib.error import URLError

import pytest
from websockets.sync.client import connect
from wsproto import ConnectionType, WSConnection
from wsproto.events import Request, TextMessage

from tests.examples.example import WAIT_TIMEOUT_SECONDS, children
from tests.ports import is_listening
from tests.urls import urlopen
from tests.waiting import until


@pytest.fixture
def port(ports):
    return ports[0]


def request(port, times):
    """Send `times` POST requests on separate connections, and return the last response."""
    for _ in range(times):
        with urlopen(f"http://127.0.0.1:{port}/", b"", timeout=WAIT_TIMEOUT_SECONDS) as response:
            result = json.load(response)
    return result


def is_served(port):
    try:
        urlopen(f"http://127.0.0.1:{port}/", timeout=WAIT_TIMEOUT_SECONDS).close()
    except URLError:
        return False
    return True


def test_fastapi_counter_survives_killed_uvicorn_worker(example, port):
    site = example("fastapi_app")
    server = site.start("uvicorn", "--workers", "2", "--port", str(port))
    site.wait_for_members(2)
    until(lambda: is_served(port), WAIT_TIMEOUT_SECONDS)
    request(port, 10)
    site.wait_for_count("requests", 10)
    with site.replacing():
        os.kill(children(server)[0], signal.SIGKILL)
    assert len(request(port, 10)["workers"]) == 3
    site.wait_for_count("requests", 20)
    site.stop(server)


@contextmanager
def web_socket(port, path):
    """Open a WebSocket and yield an iterator over its JSON messages."""
    with socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_SECONDS) as connection:
        protocol = WSConnection(ConnectionType.CLIENT)
        connection.sendall(protocol.send(Request(host="127.0.0.1", target=path)))

        def messages():
            while data := connection.recv(65536):
                protocol.receive_data(data)
                for event in protocol.events():
                    if isinstance(event, TextMessage):
                        yield json.loads(event.data)

        yield messages()


@pytest.mark.long
def test_presence_page_tracks_users_across_workers(example, ports):
    site = example("who_is_online")
    first, second = [site.start("uvicorn", "--workers", "1", "--port", f"{port}") for port in ports]
    site.wait_for_members(2)
    until(lambda: all(map(is_served, ports)), WAIT_TIMEOUT_SECONDS)
    with web_socket(ports[0], "/online/ann") as ann:
        assert next(ann) == {"user": "ann", "here": True}
        with web_socket(ports[1], "/online/bob") as bob:
            assert next(ann) == {"user": "bob", "here": True}
            with web_socket(ports[0], "/online/bob") as tab:
                assert {next(bob)["user"], next(bob)["user"]} == {"ann", "bob"}
                assert {next(tab)["user"], next(tab)["user"]} == {"ann", "bob"}
        assert next(ann) == {"user": "bob", "here": False}
        with web_socket(ports[1], "/online/eve") as eve:
            assert next(ann) == {"user": "eve", "here": True}
            here = {}
            # The new client may still receive bob's departure.
            while here != {"ann": True, "eve": True}:
                change = next(eve)
                here[change["user"]] = change["here"]
                here = {user: True for user, there in here.items() if there}
            first.kill()
            assert next(eve) == {"user": "ann", "here": False}
    first = site.start("uvicorn", "--workers", "1", "--port", f"{ports[0]}")
    site.wait_for_members(2)
    site.stop(first, second, by=signal.SIGINT)


def test_flask_counter_survives_killed_preloaded_worker(example, port):
    site = example("flask_app")
    server = site.start("gunicorn", "--workers", "2", "--bind", f"127.0.0.1:{port}")
    # With `--preload`, the master process is a member too.
    site.wait_for_members(3)
    request(port, 10)
    site.wait_for_count("requests", 10)
    with site.replacing():
        os.kill(children(server)[0], signal.SIGKILL)
    assert len(request(port, 10)["workers"]) == 4
    site.wait_for_count("requests", 20)
    site.stop(server)


def test_django_counter_survives_gunicorn_reload(example, port):
    site = example("django_site")
    server = site.start("gunicorn", "--workers=1", "--threads=4", f"--bind=127.0.0.1:{port}")
    site.wait_for_members(1)
    request(port, 10)
    site.wait_for_count("requests", 10)
    with site.replacing():
        # On SIGHUP, gunicorn starts a new worker and stops the old worker.
        server.send_signal(signal.SIGHUP)
    request(port, 10)
    site.wait_for_count("requests", 20)
    site.stop(server)


@pytest.mark.long
def test_django_counter_survives_reloader_and_management_command(example, port):
    site = example("django_site")
    server = site.start("python examples/django_site.py runserver", str(port))
    # One process is the reloader, and the other serves requests.
    site.wait_for_members(2)
    until(lambda: is_served(port), WAIT_TIMEOUT_SECONDS)
    request(port, 10)
    subprocess.run([sys.executable, site.file, "check"], check=True, capture_output=True)
    # Only the server and this test's own node own keys.
    code = "from django_site import node; assert len(node.owners('key', 9)) == 2"
    subprocess.run([sys.executable, site.file, "shell", "-c", code], check=True)
    site.wait_for_count("requests", 10)
    with site.replacing():
        os.utime(site.file, (time.time() + 9,) * 2)
    until(lambda: is_served(port), WAIT_TIMEOUT_SECONDS)
    request(port, 10)
    site.wait_for_count("requests", 20)
    site.stop(server, by=signal.SIGINT)


def test_chat_delivers_messages_across_two_servers(example, ports):
    site = example("channels_chat")
    servers = [site.start("uvicorn", port=port) for port in ports]
    until(lambda: all(is_listening(port) for port in ports), WAIT_TIMEOUT_SECONDS)
    with ExitStack() as stack:
        urls = [f"ws://127.0.0.1:{port}/{room}" for room in ("tea", "coffee") for port in ports]
        here, there, *elsewhere = (stack.enter_context(connect(url)) for url in urls)
        # Each server joined the cluster when its first client connected.
        site.wait_for_members(2)
        for number, visitor in enumerate([here, there] * 3):
            what = {"from": number, "text": "x" * 10 * number**5}
            visitor.send(json.dumps(what))
            assert (
                json.loads(here.recv(WAIT_TIMEOUT_SECONDS))
                == json.loads(there.recv(WAIT_TIMEOUT_SECONDS))
                == what
            )
        announce(ports[1], "tea", "the kettle boils")
        assert (
            here.recv(WAIT_TIMEOUT_SECONDS)
            == there.recv(WAIT_TIMEOUT_SECONDS)
            == '"the kettle boils"'
        )
        announce(ports[1], "coffee", "no other room heard this")
        for visitor in elsewhere:
            assert visitor.recv(WAIT_TIMEOUT_SECONDS) == '"no other room heard this"'
        servers[0].kill()
        there.send('"still here"')
        assert there.recv(WAIT_TIMEOUT_SECONDS) == '"still here"'
    servers[1].send_signal(signal.SIGTERM)
    servers[1].wait(WAIT_TIMEOUT_SECONDS)
    site.wait_for_members(0)


def announce(port, room, what):
    body = json.dumps(what).encode()
    with urlopen(f"http://127.0.0.1:{port}/{room}", body, timeout=WAIT_TIMEOUT_SECONDS) as response:
        assert json.load(response) == {"said": what}
