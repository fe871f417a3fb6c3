"""The service of the guide "Embedded nodes in production"."""

import re
import runpy
import subprocess
import sys
from pathlib import Path
from textwrap import indent
from uuid import uuid4

import httpx
import pytest

from tests.namespaces import UNSHARE, networks
from tests.node.workers import clean_up

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples" / "production.py"


def test_guide_quotes_the_example():
    page = (ROOT / "docs/guide/production.md").read_text("utf-8")
    section = page.partition("## A service with embedded nodes")[2]
    excerpts = re.findall(r"```text\n(.*?)```", section, re.DOTALL)
    assert len(excerpts) == 2
    source = EXAMPLE.read_text("utf-8")
    for excerpt in excerpts:
        assert any(indent(excerpt, " " * width) in source for width in (4, 8)), excerpt


def test_service_runs_in_the_simulator(simulated_cluster):
    create_app = runpy.run_path(str(EXAMPLE))["create_app"]

    async def scenario(cluster):
        transports = [httpx.ASGITransport(create_app(cluster[name])) for name in ("n0", "n1")]
        writer, reader = (httpx.AsyncClient(transport=each) for each in transports)
        await writer.put("http://shop/flags/search", json={"enabled": True})
        await cluster.converged(timeout=30)
        assert (await reader.get("http://shop/flags/search")).json() == {"enabled": True}

    simulated_cluster(scenario, backend="asyncio")


@networks
@pytest.mark.timeout(200)
def test_service_is_operated_on_three_hosts(tmp_path):
    application = f"test-{uuid4().hex}"
    source = EXAMPLE.read_text("utf-8").replace('"shop"', repr(application))
    (tmp_path / "production.py").write_text(source, "utf-8")
    program = [sys.executable, "-m", "tests.examples.three_hosts", tmp_path, application]
    try:
        command = ["timeout", "180", *UNSHARE, *program]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    finally:
        clean_up(application)
    logs = "".join(path.read_text() for path in sorted(tmp_path.glob("*/log")))
    assert done.returncode == 0, logs + done.stderr
