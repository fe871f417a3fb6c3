"""Four web server workers share two rate limits under load while workers are being killed."""

import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from threading import Event
from urllib.request import urlopen
from uuid import uuid4

import pytest

from tests.examples.example import children
from tests.node.workers import clean_up
from tests.waiting import until

RATE, DAILY = 40, 300
"""The rates of the two limits in `workers_app.py`."""

WINDOW_SECONDS = 2
MIN_LOAD_SECONDS = 13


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


def send_request(port, responses):
    """Send a request, record the response, and return whether the exact limit admitted it.

    Returns False if the worker was killed during the request.
    """
    try:
        with urlopen(f"http://127.0.0.1:{port}/", timeout=60) as response:
            responses.append(json.load(response))
            return responses[-1]["exact"]
    except OSError, HTTPException:
        return False


@pytest.mark.timeout(300)
@pytest.mark.long
def test_limits_hold_while_workers_are_killed(server, port):
    responses = []
    until(lambda: send_request(port, responses), 120)
    is_done = Event()
    killed = set()

    def hammer():
        while not is_done.is_set():
            send_request(port, responses)
            # About 100 requests per second in total, which is five times the limit.
            time.sleep(0.05)

    def have_all_admitted():
        admitting = {response["pid"] for response in responses if response["exact"]}
        return len(admitting.intersection(children(server)) - killed) == 4

    with ThreadPoolExecutor(6) as pool:
        hammering = [pool.submit(hammer) for _ in range(6)]
        began = time.monotonic()
        try:
            until(have_all_admitted, 50)
            for _ in range(4):
                victim = random.choice(children(server))
                os.kill(victim, signal.SIGKILL)
                killed.add(victim)
                # A further kill before the replacement is at work would leave no majority.
                until(have_all_admitted, 50)
            until(lambda: time.monotonic() > began + MIN_LOAD_SECONDS)
        finally:
            is_done.set()
        windows = (time.monotonic() - began) / WINDOW_SECONDS
        for each in hammering:
            each.result()
    admitted = Counter(response["window"] for response in responses if response["exact"])
    del admitted[None]
    assert max(admitted.values()) <= RATE
    # The surviving workers keep admitting requests.
    assert sum(admitted.values()) > windows * RATE / 2
    near = sum(response["near"] for response in responses)
    assert DAILY * 0.8 < near < DAILY * 1.5
