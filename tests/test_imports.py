"""A worker and a short command start quickly, because they load no heavy package."""

import subprocess
import sys
from uuid import uuid4

import pytest

from tests.node.workers import clean_up
from tests.ports import reserve_port

HEAVY = {
    "coterie.crdt.store.store",
    "coterie.gossip.peer",
    "coterie.node.node",
    "coterie.sim",
    "hypercorn",
    "nacl",
    "pydantic",
    "rich",
    "starlette",
    "trio",
}

COMMAND = """
from coterie.cli.command import main
main({!r})
"""

WORKER = """
from coterie import Config
from coterie.adapters import HostAgent, use
from coterie.adapters.dispatch import run
use(HostAgent(Config.local({application!r}, data_dir={data_dir!r})))
assert run("limits.count", "key", 10, 60, 1, may_retry=False) == 1
"""


def heavy_modules(program):
    report = f"import atexit, sys; atexit.register(lambda: print({HEAVY} & sys.modules.keys()))"
    command = [sys.executable, "-P", "-c", f"{report}\n{program}"]
    result = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    return result.stdout.splitlines()[-1]


@pytest.mark.parametrize(
    "words", [["members"], ["counter", "increment", "visits"], ["map", "get", "config", "theme"]]
)
def test_short_command_loads_no_heavy_package(words):
    arguments = [*words, "--agent", f"127.0.0.1:{reserve_port()}"]
    assert heavy_modules(COMMAND.format(arguments)) == "set()"


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, a worker runs its own node")
def test_worker_loads_no_heavy_package(tmp_path):
    application = f"test-{uuid4()}"
    worker = WORKER.format(application=application, data_dir=str(tmp_path / "data"))
    try:
        assert heavy_modules(worker) == "set()"
    finally:
        clean_up(application)
