"""A host with a wrong secret in a local cluster that spans three loopback addresses."""

from contextlib import ExitStack
from uuid import uuid4

import pytest

from coterie import BlockingNode, Config
from coterie.node.startup import resources
from coterie.node.system import System
from tests.node.workers import clean_up
from tests.ports import reserve_port

pytestmark = [pytest.mark.long, pytest.mark.timeout(180)]

WORKERS = {"127.77.0.1": 3, "127.77.0.2": 1, "127.77.0.3": 1}


@pytest.fixture
def start_host(tmp_path, monkeypatch):
    # Each address counts as a separate host, which listens on the well-known ports.
    monkeypatch.setattr(resources, "is_loopback", lambda _: False)
    monkeypatch.setattr(System, "is_local", lambda *_: False)
    port = reserve_port()
    cluster = f"test-{uuid4()}"

    def start_host(host, secret="right"):
        # Separate application names keep the hosts from discovering each other through files.
        application = f"{cluster}-{host}"
        stack.callback(clean_up, application)
        config = Config.local(
            application,
            cluster=cluster,
            bind=f"{host}:0",
            join=[f"{each}:{port}" for each in WORKERS],
            secret=secret,
            data_dir=tmp_path / host,
            ready_timeout=0,
        )
        return [stack.enter_context(BlockingNode(config)) for _ in range(WORKERS[host])]

    with ExitStack() as stack:
        yield start_host


@pytest.fixture
def nodes(start_host):
    nodes = [node for host in WORKERS for node in start_host(host)]
    for node in nodes:
        node.wait_ready(timeout=40)
    nodes[0].map("site")["theme"] = "dark"
    nodes[0].sync(acks=len(nodes), timeout=30)
    return nodes


def test_rollout_with_a_wrong_secret_stops_at_its_first_host(nodes, start_host):
    for node in nodes[:3]:
        node.close()
    workers = start_host("127.77.0.1", "wrong")
    with pytest.raises(TimeoutError, match="cannot read"):
        workers[0].wait_ready(timeout=25)
    assert not any(worker.readiness for worker in workers)


def test_restarted_majority_becomes_ready(nodes, start_host):
    for node in nodes:
        node.close()
    (misconfigured,) = start_host("127.77.0.3", "wrong")
    for node in start_host("127.77.0.1") + start_host("127.77.0.2"):
        node.wait_ready(timeout=40)
    assert not misconfigured.readiness
