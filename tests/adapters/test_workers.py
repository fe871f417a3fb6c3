"""Sessions under gunicorn, where any worker may get the next request and workers are recycled."""

import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from urllib.error import URLError
from uuid import uuid4

import pytest

from tests.adapters.visitor import Visitor
from tests.node.workers import clean_up
from tests.ports import reserve_port
from tests.waiting import until

pytestmark = pytest.mark.needs_packages("django", "gunicorn")

ROOT = Path(__file__).parent.parent.parent


@pytest.fixture(
    params=[
        ("site", "--threads=2"),
        pytest.param(("flask_site", "--preload"), marks=pytest.mark.long),
    ]
)
def port(request):
    """Serve a site with three workers that hand off their data and exit after 20 requests."""
    module, option = request.param
    application = f"test-{uuid4()}"
    settings = {"COTERIE_APPLICATION": application, "COTERIE_HANDOVER": "10"}
    port = reserve_port()
    server = subprocess.Popen(
        [
            sys.executable, "-m", "gunicorn", "--workers=3", "--max-requests=20", option,
            f"--bind=127.0.0.1:{port}", f"tests.adapters.{module}:app",
        ],
        cwd=ROOT, env=os.environ | settings, stderr=subprocess.DEVNULL,
    )  # fmt: skip
    yield port
    server.terminate()
    server.wait(60)
    clean_up(application)


def all_workers_alive(port):
    """Return whether all three workers are up. A lone worker would lose sessions when it exits."""
    with suppress(URLError):
        return Visitor(port).get("workers")["alive"] >= 3


def test_session_is_visible_to_every_worker(port):
    # Frequent requests would recycle the workers faster than a busy host can start them.
    until(lambda: all_workers_alive(port), 60, interval=0.5)
    ann, bob = Visitor(port), Visitor(port)
    assert [ann.get()["visits"] for _ in range(50)] == [*range(1, 51)]
    assert bob.get() == {"visits": 1}
    ann.get("leave")
    assert [ann.get()["visits"] for _ in range(3)] == [1, 2, 3]
    assert bob.get() == {"visits": 2}
