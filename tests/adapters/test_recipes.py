"""The programs in the manual run under several uvicorn workers, which share one agent."""

import os
import re
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.error import HTTPError, URLError
from uuid import uuid4

import pytest

from coterie import BlockingNode, Config
from tests.adapters.visitor import Visitor
from tests.node.workers import clean_up
from tests.ports import reserve_port
from tests.waiting import until

pytestmark = pytest.mark.needs_packages("fastapi", "uvicorn")

RECIPES = Path(__file__).parent.parent.parent / "docs" / "guide"
WORKERS = 2


@pytest.fixture
def serve(tmp_path):
    """Return a context manager that serves the program containing `snippet` from a manual page."""
    application = f"test-{uuid4()}"
    port = reserve_port()

    @contextmanager
    def serve(page, snippet):
        text = (RECIPES / page).read_text("utf-8")
        programs = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
        (program,) = [source for source in programs if snippet in source]
        (tmp_path / "recipe.py").write_text(program.replace('"shop"', f'"{application}"'), "utf-8")
        command = [
            sys.executable, "-m", "uvicorn", f"--workers={WORKERS}", f"--port={port}",
            "recipe:app",
        ]  # fmt: skip
        with BlockingNode(Config.local(application, name="~")) as observer:

            def states():
                return [member.state for member in observer.members()[:-1]]

            with subprocess.Popen(
                command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(tmp_path)},
                stderr=subprocess.DEVNULL,
            ) as server:  # fmt: skip
                until(lambda: states() == ["alive"])
                until(lambda: is_serving(port))
                try:
                    yield port
                finally:
                    server.terminate()
            until(lambda: states() == ["left"])

    yield serve
    clean_up(application)


def is_serving(port):
    with suppress(URLError):
        return Visitor(port).get("openapi.json")


def test_fastapi_recipe_shares_sessions_between_workers(serve):
    with serve("sessions.md", "import FastAPI") as port:
        ann, bob = Visitor(port), Visitor(port)
        assert [ann.get()["visits"] for _ in range(20)] == [*range(1, 21)]
        assert bob.get() == {"visits": 1}
        ann.get("logout")
        assert [ann.get()["visits"] for _ in range(3)] == [1, 2, 3]
        assert bob.get() == {"visits": 2}


@pytest.mark.long
def test_slowapi_recipe_enforces_rate_limit(serve):
    def status(port):
        try:
            Visitor(port).get()
        except HTTPError as error:
            error.close()
            return error.code
        return 200

    with serve("rate-limiting.md", "slowapi") as port:
        assert {status(port) for _ in range(50)} == {200, 429}
