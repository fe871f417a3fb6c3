"""The node that all adapters of a process share."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from uuid import uuid4

import pytest

from coterie import BlockingNode
from coterie.adapters import shared_node, use
from coterie.adapters.shared_node import _Shared
from tests.node.trio_nodes import config
from tests.node.workers import clean_up
from tests.waiting import until

WORKER = """
from coterie.adapters import shared_node
node = shared_node()
node.counter("seen").increment()
print(node.counter("seen").value, node.config.application, flush=True)
input()
"""


@pytest.fixture
def alone(monkeypatch):
    """Reset the shared node, and use a unique application name."""
    application = f"test-{uuid4()}"
    monkeypatch.setenv("COTERIE_APPLICATION", application)
    monkeypatch.setattr(_Shared, "node", None)
    monkeypatch.setattr(_Shared, "ready", None)
    yield application
    if _Shared.node is not None:
        _Shared.node.close()
    clean_up(application)


def test_threads_share_one_started_node(alone):
    with ThreadPoolExecutor(8) as pool:
        nodes = {*pool.map(lambda _: shared_node(), range(8))}
    (node,) = nodes
    assert node.phase == "running"
    assert node.readiness.ready
    assert node.config.application == alone


def test_default_node_keeps_its_data_through_a_restart(alone, monkeypatch):
    with closing(shared_node()) as node:
        node.map("m")["k"] = 1
    for name in ("node", "ready", "started"):
        monkeypatch.setattr(_Shared, name, None)
    assert shared_node().map("m")["k"] == 1


def test_use_sets_the_shared_node(alone):
    node = BlockingNode(config("a"))
    use(node)
    assert shared_node() is node
    assert node.phase == "running"
    with pytest.raises(TypeError, match="need a BlockingNode"):
        use("a")


def test_forked_process_becomes_a_separate_member(alone):
    node = shared_node()
    child = os.fork()
    if child == 0:
        shared_node().counter("seen").increment()
        shared_node().close()
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    until(lambda: node.counter("seen").value == 1)


def test_working_directory_does_not_name_the_application(tmp_path):
    environ = {name: text for name, text in os.environ.items() if name != "COTERIE_APPLICATION"}
    command = [sys.executable, "-c", WORKER]
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, check=False)
    assert b"application: is required for the adapters" in done.stderr
