"""Web applications: requests count together, also when workers are killed or replaced."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from urllib.error import URLError
from urllib.request import urlopen

import pytest
from websockets.sync.client import connect
from wsproto import ConnectionType, WSConnection
from wsproto.events import Request, TextMessage

from tests.examples.example import PATIENCE, children
from tests.node.waiting import until


@pytest.fixture
def port(ports):
    return ports[0]


def request(port, times):
    """Count some requests, each over a connection of its own, and return the last answer."""
    for _ in range(times):
        with urlopen(f"http://127.0.0.1:{port}/", b"", timeout=PATIENCE) as answer:
            said = json.load(answer)
    return said


def is_served(port):
    try:
        urlopen(f"http://127.0.0.1:{port}/", timeout=PATIENCE).close()
    except URLError:
        return False
    return True


def test_fastapi_under_uvicorn(example, port):
    site = example("fastapi_app")
    server = site.start("uvicorn", "--workers", "2", "--port", str(port))
    site.meet(2)
    until(lambda: is_served(port), PATIENCE)
    request(port, 10)
    site.counts("requests", 10)
    with site.replacing():
        os.kill(children(server)[0], signal.SIGKILL)
    assert len(request(port, 10)["workers"]) == 3
    site.counts("requests", 20)
    site.stop(server)


@contextmanager
def web_socket(port, path):
    """The objects that an open web socket tells."""
    with socket.create_connection(("127.0.0.1", port), PATIENCE) as connection:
        protocol = WSConnection(ConnectionType.CLIENT)
        connection.sendall(protocol.send(Request(host="127.0.0.1", target=path)))

        def told():
            while data := connection.recv(65536):
                protocol.receive_data(data)
                for event in protocol.events():
                    if isinstance(event, TextMessage):
                        yield json.loads(event.data)

        yield told()


@pytest.mark.long
def test_who_is_online(example, ports):
    site = example("who_is_online")
    first, second = [site.start("uvicorn", "--workers", "1", "--port", f"{port}") for port in ports]
    site.meet(2)
    until(lambda: all(map(is_served, ports)), PATIENCE)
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
            while here != {"ann": True, "eve": True}:  # she may still see bob go
                change = next(eve)
                here[change["user"]] = change["here"]
                here = {user: True for user, there in here.items() if there}
            first.kill()
            assert next(eve) == {"user": "ann", "here": False}
    first = site.start("uvicorn", "--workers", "1", "--port", f"{ports[0]}")
    site.meet(2)
    site.stop(first, second, by=signal.SIGINT)


def test_flask_under_gunicorn_with_preload(example, port):
    site = example("flask_app")
    server = site.start("gunicorn", "--workers", "2", "--bind", f"127.0.0.1:{port}")
    site.meet(3)  # the first process has loaded the application, too
    request(port, 10)
    site.counts("requests", 10)
    with site.replacing():
        os.kill(children(server)[0], signal.SIGKILL)
    assert len(request(port, 10)["workers"]) == 4
    site.counts("requests", 20)
    site.stop(server)


def test_django_under_gunicorn_with_threads(example, port):
    site = example("django_site")
    server = site.start("gunicorn", "--workers=1", "--threads=4", f"--bind=127.0.0.1:{port}")
    site.meet(1)
    request(port, 10)
    site.counts("requests", 10)
    with site.replacing():
        server.send_signal(signal.SIGHUP)  # gunicorn starts a new worker, and ends the other one
    request(port, 10)
    site.counts("requests", 20)
    site.stop(server)


@pytest.mark.long
def test_django_with_its_reloader_and_beside_commands(example, port):
    site = example("django_site")
    server = site.start("python examples/django_site.py", str(port))
    site.meet(2)  # one looks for changes, the other serves
    until(lambda: is_served(port), PATIENCE)
    request(port, 10)
    subprocess.run([sys.executable, site.file, "check"], check=True, capture_output=True)
    site.counts("requests", 10)
    with site.replacing():
        os.utime(site.file, (time.time() + 9,) * 2)
    until(lambda: is_served(port), PATIENCE)
    request(port, 10)
    site.counts("requests", 20)
    site.stop(server, by=signal.SIGINT)


def test_channels_under_two_servers(example, ports):
    site = example("channels_chat")
    servers = [site.start("uvicorn", port=port) for port in ports]
    until(lambda: all(is_open(port) for port in ports), PATIENCE)
    with ExitStack() as stack:
        urls = [f"ws://127.0.0.1:{port}/{room}" for room in ("tea", "coffee") for port in ports]
        here, there, *elsewhere = (stack.enter_context(connect(url)) for url in urls)
        site.meet(2)  # each became a member when its first visitor came
        for number, visitor in enumerate([here, there] * 3):
            what = {"from": number, "text": "x" * 10 * number**5}
            visitor.send(json.dumps(what))
            assert json.loads(here.recv(PATIENCE)) == json.loads(there.recv(PATIENCE)) == what
        announce(ports[1], "tea", "the kettle boils")
        assert here.recv(PATIENCE) == there.recv(PATIENCE) == '"the kettle boils"'
        announce(ports[1], "coffee", "no other room heard this")
        for visitor in elsewhere:
            assert visitor.recv(PATIENCE) == '"no other room heard this"'
        servers[0].kill()
        there.send('"still here"')
        assert there.recv(PATIENCE) == '"still here"'
    servers[1].send_signal(signal.SIGTERM)
    servers[1].wait(PATIENCE)
    site.meet(0)


def announce(port, room, what):
    body = json.dumps(what).encode()
    with urlopen(f"http://127.0.0.1:{port}/{room}", body, timeout=PATIENCE) as answer:
        assert json.load(answer) == {"said": what}


def is_open(port):
    with socket.socket() as visitor:
        return visitor.connect_ex(("127.0.0.1", port)) == 0
