"""The address for probes: it answers them from anywhere, and nothing else."""

import http.client
import json
import re
import socket
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
import trio

from coterie.agent.daemon import serve
from coterie.agent.process.listeners import opened
from coterie.agent.server import application as server
from coterie.agent.server import middleware as entrance
from coterie.node import Config
from tests.agent.http.elsewhere import ADDRESSES, from_outside
from tests.node.test_udp import networks

CURL = ["curl", "-s", "--noproxy", "*", "--max-time", "5", "-o", "/dev/null", "-w", "%{http_code}"]


@networks
def test_a_pod_is_probed_from_outside_its_network():
    manifests = Path(__file__).parents[3] / "deploy" / "kubernetes" / "coterie.yaml"
    text = manifests.read_text("utf-8")
    ports = dict(re.findall(r"name: (\w+), containerPort: (\d+)", text))
    probes = {
        (path, ports[port])
        for path, port in re.findall(r"httpGet: \{ path: (\S+), port: (\w+) \}", text)
    }
    assert {path for path, _ in probes} == {"/healthz", "/readyz"}
    four, six = ADDRESSES
    codes = {f"{host}:{port}{path}": "200" for path, port in probes for host in (four, f"[{six}]")}
    codes |= {f"{four}:7849/metrics": "200", f"{four}:7849/v1/members": "404"}
    codes[f"{four}:7848/healthz"] = "000"  # nothing listens there but for the pod itself
    asked = from_outside(["--health", "[::]:7849"], [[*CURL, f"http://{place}"] for place in codes])
    assert dict(zip(codes, asked, strict=True)) == codes


@pytest.fixture
async def ports():
    """The ports of an agent within this process: for all requests, and for probes."""
    config = Config(name="agent", bind="127.0.0.1:0", http="127.0.0.1:0", health="127.0.0.1:0")
    with opened(config) as listeners:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, config, listeners)
            yield listeners.http.getsockname()[1], listeners.health.getsockname()[1]
            nursery.cancel_scope.cancel()


def ask(port, method, target, body=None, host="pod.example.org", timeout=10):
    """The status of an answer, and the fields of its object."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=timeout)) as connection:
        connection.request(method, target, body, {"Host": host, "Origin": "http://other.example"})
        response = connection.getresponse()
        text = response.read()
    return response.status, set(json.loads(text)) if text.startswith(b"{") else None


async def test_probes_come_under_any_name_and_reach_nothing_else(ports):
    everything, probes = ports

    def check():
        assert ask(probes, "GET", "/healthz") == (200, {"status"})
        assert ask(probes, "GET", "/readyz") == (200, {"status", "reason"})
        assert ask(probes, "HEAD", "/readyz") == (200, None)
        assert ask(probes, "POST", "/readyz", b"x" * 100_000)[0] == 405
        for method, target in (("GET", "/v1/status"), ("GET", "/v1/names"), ("POST", "/v1/leave")):
            assert ask(probes, method, target)[0] == 404
        assert ask(everything, "GET", "/healthz")[0] == 403
        assert ask(everything, "GET", "/v1/status")[0] == 403

    await trio.to_thread.run_sync(check)


async def test_probes_are_answered_when_other_connections_take_all_the_room(monkeypatch, ports):
    monkeypatch.setattr(server.resource, "getrlimit", lambda _: (4, 4))
    everything, probes = ports

    def check():
        with ExitStack() as stack:
            for _ in range(2):
                watch = http.client.HTTPConnection("127.0.0.1", everything, timeout=10)
                stack.callback(watch.close)
                watch.request("GET", "/v1/events")
                assert watch.getresponse().status == 200
            with pytest.raises(TimeoutError):
                ask(everything, "GET", "/v1/status", host="localhost", timeout=0.3)
            assert ask(probes, "GET", "/healthz")[0] == 200

    await trio.to_thread.run_sync(check)


async def test_bodies_that_never_end_do_not_keep_probes_from_being_answered(monkeypatch, ports):
    monkeypatch.setattr(entrance, "USELESS_SECONDS", 0.1)

    def check():
        with ExitStack() as stack:
            for _ in range(server.PROBES_MAX):
                stranger = stack.enter_context(
                    socket.create_connection(("127.0.0.1", ports[1]), 10)
                )
                head = b"POST /healthz HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n"
                stranger.sendall(head + b"Expect: 100-continue\r\n\r\n")
                assert b" 100 " in stranger.recv(1000)  # now its body is waited for
            assert ask(ports[1], "GET", "/healthz")[0] == 200

    await trio.to_thread.run_sync(check)
