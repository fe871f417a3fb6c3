"""Which process of a family takes work."""

import json
import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from coterie import BlockingNode, Config
from tests.marks import few
from tests.ports import reserve_port
from tests.waiting import until

SHARED = """
import os
from coterie import BlockingNode, Config

node = BlockingNode(Config.local(os.environ["APPLICATION"]), after_fork="rejoin").start()

def has_joined():
    return node._thread is not None

def write():
    node.counter("done").increment()
    return next(member.observer for member in node.members() if member.name == node.name)

def count_keys():
    return len(node.mine(range(1000)))

def record_role():
    node.map("roles")["observer"] = write()
"""

POOLS = """
import json, multiprocessing, sys
from concurrent.futures import ProcessPoolExecutor

method, imported_by = sys.argv[1:]
if imported_by == "main" or __name__ == "__main__":
    import shared

if __name__ == "__main__":
    context = multiprocessing.get_context(method)
    if imported_by == "server":
        context.set_forkserver_preload(["shared"])
    initializer = shared.has_joined if imported_by == "initializer" else None
    tasks = shared.has_joined, shared.write, shared.count_keys, shared.write
    with context.Pool(1, initializer) as pool:
        results = [[bool(pool.apply(task)) for task in tasks]]
        pool.close()
        pool.join()
    with ProcessPoolExecutor(1, context, initializer) as pool:
        results.append([bool(pool.submit(task).result()) for task in tasks])
    child = context.Process(target=shared.record_role)
    child.start()
    child.join()
    node = shared.node
    print(json.dumps([results, node.map("roles")["observer"], node.counter("done").value]))
"""

ONLY_WORKERS = """
import multiprocessing, os
from coterie import BlockingNode, Config

def work(_):
    with BlockingNode(Config.local(os.environ["APPLICATION"], data_dir="data")) as node:
        node.counter("done").increment()
        return node.counter("done").value

with multiprocessing.get_context("fork").Pool(1) as pool:
    print(pool.map(work, range(2)))
"""

WITHOUT_APPLICATION = """
import json, multiprocessing
from coterie import BlockingNode, Config

node = BlockingNode(Config(name="web", bind="127.0.0.1:0"), after_fork="rejoin").start()

def get_name():
    return node.name

def is_observer(**settings):
    with BlockingNode(Config(bind="127.0.0.1:0", ready_timeout=0, **settings)) as own:
        return next(member.observer for member in own.members() if member.id == own.id)

names, roles, join = set(), [], [str(node.address)]
for settings in ({"join": join}, {"join": join, "data_dir": "data"}, {}):
    with multiprocessing.get_context("fork").Pool(1) as pool:
        roles.append(pool.apply(is_observer, kwds=settings))
        names.add(pool.apply(get_name))
print(json.dumps([len(names), roles]))
"""

POLLING_MASTER = """
import sys
from shared import count_keys

sys.exit(count_keys() + count_keys())
"""

SERVER = """
import os
from celery import Celery
from shared import node

node.tags["role"] = "web"
node.answer("keys", lambda _: len(node.mine(range(1000))))
celery = Celery(broker="memory://")

def app(environ, respond):
    respond("200 OK", [])
    return []
"""


@pytest.fixture
def python(tmp_path, application):
    """Return a context manager that runs Python beside the programs above."""
    sources = {"shared": SHARED, "pools": POOLS, "server": SERVER, "polling_master": POLLING_MASTER}
    for name, source in sources.items():
        (tmp_path / f"{name}.py").write_text(source)

    @contextmanager
    def python(*arguments):
        with subprocess.Popen(
            [sys.executable, *arguments], cwd=tmp_path, text=True, stdout=subprocess.PIPE,
            stderr=subprocess.PIPE, env=os.environ | {"APPLICATION": application},
        ) as process:  # fmt: skip
            try:
                yield process
            finally:
                process.terminate()

    return python


def result_of(process):
    output, errors = process.communicate(timeout=120)
    assert process.returncode == 0, errors
    assert "Traceback" not in errors
    assert "cannot recognize" not in errors
    return json.loads(output)


@pytest.mark.parametrize(
    "setup",
    [
        *few(["fork main", "spawn main", "forkserver main"]),
        *few(["spawn task", "spawn initializer"]),
        "forkserver server",
    ],
)
def test_pool_workers_observe_until_they_ask_for_keys(python, setup):
    with python("pools.py", *setup.split()) as process:
        pools, is_child_observer, writes = result_of(process)
    assert pools == [[False, True, True, False]] * 2
    assert not is_child_observer
    assert writes == 5


def test_pool_workers_are_full_members_if_their_parent_runs_no_node(python):
    with python("-c", ONLY_WORKERS) as process:
        assert result_of(process) == [1, 2]


def test_pool_workers_without_an_application_observe_under_new_names(python):
    with python("-c", WITHOUT_APPLICATION) as process:
        assert result_of(process) == [3, [True, False, False]]


@pytest.mark.parametrize(
    ("command", "idle"),
    [
        ("gunicorn --preload --workers 2 --bind 127.0.0.1:{} server:app", 1),
        ("celery --app server:celery worker --beat --concurrency 2", 2),
    ],
)
def test_workers_of_a_server_own_all_keys_and_keep_the_setup(python, application, command, idle):
    with (
        python("-m", *command.format(reserve_port()).split()),
        BlockingNode(Config.local(application, observer=True)) as node,
    ):

        def have_workers_all_keys():
            counts = sorted(each.payload for each in node.query("keys", where={"role": "web"}))
            return len(counts) == 3 and counts[0] == 0 and sum(counts) == 1000

        until(lambda: len(node.members()) == 3 + idle, 90)
        until(have_workers_all_keys)


def test_mine_warns_once_in_a_master(python):
    command = f"gunicorn --preload --bind 127.0.0.1:{reserve_port()} polling_master:app"
    with python("-m", *command.split()) as process:
        _, errors = process.communicate(timeout=90)
    assert process.returncode == 0
    assert errors.count("post_worker_init") == 1


def test_preloaded_gevent_workers_are_rejected(python):
    command = f"gunicorn --preload -k gevent --bind 127.0.0.1:{reserve_port()} server:app"
    with python("-m", *command.split()) as process:
        _, errors = process.communicate(timeout=90)
    assert process.returncode != 0
    assert "HostAgent" in errors
