"""Lints the Dockerfile, and runs the image that it describes."""

import json
import re
import shutil
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
import trio

from tests.agent.http.served import served
from tests.deploy.container import ROOT, instructions

DOCKERFILE = (ROOT / "Dockerfile").read_text()
HADOLINT = Path(sys.executable).with_name("hadolint")


@pytest.mark.parametrize("path", ["Dockerfile", "deploy/kubernetes/embedded/Dockerfile"])
def test_dockerfile_passes_hadolint(path):
    done = subprocess.run([HADOLINT, ROOT / path], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "")


def test_build_context_has_exactly_the_package_sources():
    """Check that nothing else, such as a secret in a clone, enters the image."""
    _, everything, *rest = (ROOT / ".dockerignore").read_text().splitlines()
    allowed = {line.removeprefix("!") for line in rest if line.startswith("!")}
    project = (ROOT / "pyproject.toml").read_text()
    built = re.search(r"only-include = \[(.*?)\]", project, re.DOTALL)[1]
    needed = {path.split("/")[0] for path in re.findall(r'"([^"]+)"', built)}
    assert everything == "*"
    assert allowed == needed | {"LICENSE", "README.md", "pyproject.toml", "requirements.lock"}


async def test_health_check_passes_only_with_a_healthy_agent():
    said = dict(instructions(DOCKERFILE))
    _, program, code = json.loads(said["HEALTHCHECK"].partition(" CMD ")[2])
    port = re.search("COTERIE_HEALTH=0.0.0.0:([0-9]+)", said["ENV"])[1]
    assert code.count(port) == 1
    async with served() as place:
        # On a busy host, the agent can take longer to start than the health check waits.
        with closing(HTTPConnection(place, timeout=60)) as connection:
            connection.request("GET", "/healthz")
            await trio.to_thread.run_sync(lambda: connection.getresponse().read())
        here = code.replace(port, place.rpartition(":")[2])
        done = await trio.run_process([sys.executable, program, here], check=False)
        assert done.returncode == 0
    done = await trio.run_process([sys.executable, program, here], check=False, capture_stderr=True)
    assert done.returncode == 1


def can_mount():
    line = ["unshare", "--mount", "--net", "true"]
    return shutil.which("unshare") is not None and not subprocess.run(line, check=False).returncode


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.skipif(not can_mount(), reason="it takes Linux and root to lay files over others")
def test_dockerfile_produces_a_working_container(tmp_path):
    line = ["unshare", "--mount", sys.executable, "-m", "tests.deploy.container", tmp_path]
    done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout.splitlines()[-1])
    assert (found["before"], found["ready"], found["ended"]) == (1, 0, 0), found["log"]
    assert "data/state.db" in found["kept"]
    assert found["bytes"] < 100_000_000
    shutil.rmtree(tmp_path)
