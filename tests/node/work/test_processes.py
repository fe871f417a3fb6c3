"""Workers in real processes, with real disks."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie import BlockingNode, Config
from tests.waiting import until

pytestmark = pytest.mark.slow

WORKER = """
import os, sys
from coterie import BlockingNode, Config

config = Config(name="w", bind="127.0.0.1:0", data_dir=sys.argv[1], secret=sys.argv[2])
with BlockingNode(config) as node:
    jobs = node.work("todo", attempts=2)
    while node.map("todo"):
        try:
            job = jobs.get(0.2)
        except TimeoutError:
            continue
        print(job.key, flush=True)
        if job.key == "killer":
            os._exit(9)
        job.done()
"""

SECRET = "YSBzZWNyZXQgb2YgdGhpcnR5LXR3byBieXRlcyEhISE="


def config(name="w", **settings):
    return Config(name=name, bind="127.0.0.1:0", secret=SECRET, **settings)


def test_job_that_kills_a_lone_process_at_once_is_set_aside(tmp_path):
    keys = [*map(str, range(20)), "killer", "last"]
    with BlockingNode(config(data_dir=tmp_path)) as node:
        node.map("todo").update(dict.fromkeys(keys))
    command = [sys.executable, "-P", "-c", WORKER, tmp_path, SECRET]
    runs = []
    for _ in range(4):
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        runs += done.stdout.split()
    assert done.returncode == 0, done.stderr
    assert set(runs) == set(keys)
    with BlockingNode(config(data_dir=tmp_path)) as node:
        assert (node.map("todo").value, node.map("todo.failed").value) == ({}, {"killer": None})


def test_threads_of_two_nodes_run_each_job_once(tmp_path):
    def consume(node):
        keys = []
        for job in node.work("todo"):
            keys.append(job.key)
            node.counter("done").increment()
            job.done()
        return keys

    with (
        ThreadPoolExecutor(8) as pool,
        BlockingNode(config("a", data_dir=tmp_path / "a")) as a,
        BlockingNode(config("b", data_dir=tmp_path / "b", join=[str(a.address)])) as b,
    ):
        futures = [pool.submit(consume, node) for node in (a, b) * 4]
        a.map("todo").update(dict.fromkeys(map(str, range(500))))
        until(lambda: b.counter("done").value >= 500 and not (a.map("todo") or b.map("todo")))
    assert sorted(int(key) for future in futures for key in future.result()) == list(range(500))


FORKING_WORKER = """
import os
from coterie import BlockingNode, Config
from coterie.node import ForkedError

with BlockingNode(Config(bind="127.0.0.1:0", secret=SECRET)) as node:
    node.map("todo")["a"] = 1
    job = node.work("todo").get(30)
    if os.fork() == 0:
        try:
            job.done()
        except ForkedError as error:
            print(error, flush=True)
        os._exit(0)
    os.wait()
    job.done()
    assert not node.map("todo")
"""


@pytest.mark.skipif(sys.platform == "win32", reason="needs fork")
def test_done_in_a_forked_child_raises():
    command = [sys.executable, "-P", "-c", FORKING_WORKER.replace("SECRET", repr(SECRET))]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    assert "cannot use this job after a fork" in done.stdout
