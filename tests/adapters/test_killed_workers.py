"""Four workers of a web server share two limits, and are hammered while some are killed."""

import json
import os
import random
import signal
import socket
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from urllib.request import urlopen
from uuid import uuid4

import pytest

from tests.examples.example import children
from tests.node.waiting import until
from tests.node.workers import clean_up

RATE, DAILY = 40, 300
"""Those of the two limits in `workers_app.py`."""


@pytest.fixture
def port():
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return free.getsockname()[1]


@pytest.fixture
def server(tmp_path, port):
    application = f"test-{uuid4()}"
    command = [sys.executable, "-m", "gunicorn", "--workers=4", f"--bind=127.0.0.1:{port}"]
    with (
        (tmp_path / "log").open("w") as log,
        subprocess.Popen(
            [*command, "--timeout=60", "tests.adapters.workers_app:application"],
            env=os.environ | {"APPLICATION": application}, stdout=log, stderr=log,
        ) as started,
    ):  # fmt: skip
        yield started
        started.terminate()
        started.wait(60)
    clean_up(application)


def ask(port, said):
    """Note what a worker says, and return whether the exact limit admits; False when the worker was
    killed meanwhile.
    """
    try:
        with urlopen(f"http://127.0.0.1:{port}/", timeout=60) as answer:
            said.append(json.load(answer))
            return said[-1]["exact"]
    except (OSError, HTTPException):
        return False


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.long
def test_killed_workers_let_nothing_through(server, port):
    said = []
    until(lambda: ask(port, said), 120)
    until(lambda: len(children(server)) == 4)
    end = time.monotonic() + 13

    def hammer():
        while time.monotonic() < end:
            ask(port, said)
            time.sleep(0.05)  # 100 requests a second are five times what the limit admits

    with ThreadPoolExecutor(6) as pool:
        hammering = [pool.submit(hammer) for _ in range(6)]
        while time.monotonic() < end:
            os.kill(random.choice(children(server)), signal.SIGKILL)
            time.sleep(4)  # a new worker has its part of the exact limit some seconds later
        for each in hammering:
            each.result()
    admitted = Counter(answer["window"] for answer in said if answer["exact"])
    del admitted[None]
    assert max(admitted.values()) <= RATE
    assert sum(admitted.values()) > 3 * RATE  # the others go on
    near = sum(answer["near"] for answer in said)
    assert DAILY * 0.8 < near < DAILY * 1.5
