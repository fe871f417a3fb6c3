"""An agent leaves with its container, but stays through a reload and a recycled worker."""

import signal
import sys

import psutil
import pytest

from coterie import BlockingNode, Config
from tests.adapters.host_agent.hosts import SHOP, Server, has_exited
from tests.namespaces import CONTAINER, containers
from tests.waiting import until

pytestmark = containers

SECRET = "c2VjcmV0IG9mIHRoZSBjb250YWluZXIgdGVzdHMgMDE="
INIT = "sh", "-c", '"$@"; exit', "sh"
"""Makes the server process 2, as an entry point or tini does."""

ASGI_SITE = f"""
from {SHOP} import evaluate

async def app(scope, receive, send):
    body = evaluate((await receive())["body"].decode()).encode()
    headers = [(b"content-length", b"%d" % len(body))]
    await send({{"type": "http.response.start", "status": 200, "headers": headers}})
    await send({{"type": "http.response.body", "body": body}})
"""
GUNICORN = "gunicorn", "--bind=unix:web"
UVICORN = "uvicorn", "--uds=web", "--lifespan=off", "--app-dir=.", "asgi_site:app"


@pytest.fixture
def peer(host):
    """Run the member of another host, and make the site join it."""
    settings = {"secret": SECRET, "cluster": "shop", "bind": "127.0.0.1:0"}
    with BlockingNode(Config(name="peer", **settings)) as node:
        host.configure(name="site", join=[str(node.address)], data_dir="data", **settings)
        yield node


def start(host, *command):
    """Return a server in a container that has served a request, and the container's process 1."""
    (host.directory / "asgi_site.py").write_text(ASGI_SITE, "utf-8")
    server = Server(host.spawn(*CONTAINER, *command), host.directory / "web")
    server("log_in()")
    return server, psutil.Process(server.process.pid).children()[0]


def wait_for_leave(peer):
    until(lambda: [member.name for member in peer.members(state="left")] == ["site"])


@pytest.mark.parametrize(
    "command",
    [
        (*GUNICORN, "--workers=2", SHOP),
        (*INIT, *UVICORN),
        pytest.param((*INIT, *GUNICORN, "--workers=2", "--preload", SHOP), marks=pytest.mark.long),
        pytest.param((*UVICORN, "--workers=2", "--limit-max-requests=99"), marks=pytest.mark.long),
        pytest.param((*UVICORN, "--reload"), marks=pytest.mark.long),
    ],
    ids=["gunicorn", "uvicorn", "preload", "uvicorn workers", "reloader"],
)
def test_agent_leaves_before_the_container_ends(host, peer, command):
    server, first = start(host, *command)
    (first.children()[0] if command[0] == "sh" else first).terminate()
    server.process.wait(60)
    wait_for_leave(peer)


def test_agent_leaves_with_a_program_that_has_no_handler(host, peer):
    program = f"import signal, {SHOP} as shop; shop.log_in(); signal.raise_signal(signal.SIGTERM)"
    assert host.spawn(*CONTAINER, sys.executable, "-c", program).wait(60) == 143
    wait_for_leave(peer)


def test_agent_that_is_still_starting_leaves(host, peer):
    # The download keeps the agent starting for a while.
    peer.map("large").update(dict.fromkeys(map(str, range(20_000)), 1))
    program = f"import {SHOP} as shop, time; shop.log_in(); time.sleep(60)"
    container = host.spawn(*CONTAINER, sys.executable, "-c", program)
    until(lambda: len(peer.members()) == 2, interval=0.001)
    psutil.Process(container.pid).children()[0].terminate()
    assert container.wait(60) == 143
    wait_for_leave(peer)


@pytest.mark.usefixtures("peer")
def test_agent_outlasts_a_recycled_worker_and_a_reload(host):
    server, master = start(host, *GUNICORN, "--max-requests=2", SHOP)
    agent = host.agent
    pids = {server("log_in()\nos.getpid()") for _ in range(3)}
    assert len(pids) == 2
    workers = [child for child in master.children() if child != agent]
    master.send_signal(signal.SIGHUP)
    until(lambda: all(map(has_exited, workers)), 60)
    server("log_in()")
    assert host.agents() == [agent]


@pytest.mark.usefixtures("peer")
def test_agent_outlasts_the_reload_of_an_edited_source(host):
    server, _ = start(host, *UVICORN, "--reload")
    agent = host.agent
    worker = server("os.getpid()")
    (host.directory / "asgi_site.py").write_text(ASGI_SITE + "\n", "utf-8")
    until(lambda: server("log_in()\nos.getpid()") != worker, 60, interval=0.5)
    assert host.agents() == [agent]
