"""Tests for local groups (`Config.local`), in which processes on one host discover each other."""

import fcntl
import os
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest
import trio

from coterie.gossip import Timing
from coterie.node import BlockingNode, Config, Node, StartError
from coterie.node.configuration.durations import NS
from coterie.node.local_group import orphan_scan, slots
from coterie.node.local_group.runtime_dirs import directory_name, group_directories
from coterie.node.local_group.slots import Slots
from tests.node import trio_nodes
from tests.node.directories import subdirectories
from tests.node.threaded_nodes import in_child
from tests.node.workers import FORK_SERVER, Worker, clean_up, wait_for_full_membership
from tests.waiting import eventually, until


@pytest.fixture(scope="module")
def forks():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", FORK_SERVER], **pipes) as process:
        yield process


@pytest.fixture
def start(application, forks):
    with ExitStack() as stack:

        def start(application=application, **options):
            worker = Worker(application, forks=forks, **options)
            stack.callback(worker.close)
            return worker

        yield start


def test_group_survives_kill_and_restart_of_its_first_process(start):
    workers = [start() for _ in range(3)]
    wait_for_full_membership(workers)
    names = {worker.name: worker for worker in workers}
    assert len(names) == 3
    first = names[min(names)]
    workers.remove(first)
    first.kill()
    workers.append(start())
    wait_for_full_membership(workers)
    assert {worker.name for worker in workers} == set(names), "the free slot must be reused"


def test_eight_processes_start_concurrently(start):
    workers = [start() for _ in range(8)]
    wait_for_full_membership(workers)
    assert len({worker.name for worker in workers}) == 8


def test_survivor_detects_killed_processes_before_the_suspicion_timeout(application, start):
    with BlockingNode(Config.local(application)) as node:
        workers = [start() for _ in range(3)]
        until(lambda: all(len(worker.alive) == 4 for worker in workers), 90)
        names = [worker.name for worker in workers]
        for worker in workers:
            worker.kill()
        until(lambda: [member.state for member in node.members()].count("failed") == 3)
        for name in names:
            case = node.why(name)[0]
            assert {"name": node.name, "refused": True} in case["accusers"]
            assert case["began_ago"] - case["ended_ago"] < Timing.local().suspicion_min / NS


def test_processes_with_different_environments_discover_each_other(start, tmp_path):
    bare = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
    login = bare | {"HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)}
    elsewhere = bare | {"TMPDIR": str(tmp_path)}
    wait_for_full_membership([start(env=bare), start(env=login), start(env=elsewhere)])
    (secret,) = tmp_path.rglob("secret")
    assert secret.stat().st_mode & 0o777 == 0o600


def test_data_survives_a_restart_of_all_processes(start, tmp_path):
    workers = [start(data_dir=str(tmp_path)) for _ in range(2)]
    wait_for_full_membership(workers)
    for worker in workers:
        worker.ask("write")
    for worker in workers:
        worker.kill()
    workers = [start(data_dir=str(tmp_path)) for _ in range(2)]
    until(lambda: all(worker.writes == 2 for worker in workers))
    assert subdirectories(tmp_path) == ["1", "2"]


def test_data_is_recovered_from_an_orphaned_subdirectory(start, tmp_path):
    workers = [start(data_dir=str(tmp_path)) for _ in range(2)]
    wait_for_full_membership(workers)
    first, last = sorted(workers, key=lambda worker: worker.name)
    first.kill()
    last.ask("write")
    last.kill()
    alone = start(data_dir=str(tmp_path))
    assert alone.writes == 1


def test_data_of_a_standalone_node_is_recovered(start, tmp_path):
    async def write():
        async with Node(trio_nodes.config("alone", data_dir=tmp_path)) as node:
            node.counter("writes").increment()

    trio.run(write)
    worker = start(data_dir=str(tmp_path))
    until(lambda: worker.writes == 1)


FORK = """
import os, sys, trio
from coterie import Config, Node

config = Config.local(sys.argv[1], data_dir=sys.argv[2])

async def main(forks):
    async with Node(config) as node:
        print(node.name, flush=True)
        if forks and not os.fork():
            sys.stdin.read()
            os._exit(0)
        await trio.sleep_forever()

if not os.fork():
    trio.run(main, False)
trio.run(main, True)
"""


def test_forked_processes_get_separate_slots(application, tmp_path):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [sys.executable, "-c", FORK, application, str(tmp_path)]
    with subprocess.Popen(command, start_new_session=True, **pipes) as parent:
        try:
            names = {parent.stdout.readline(), parent.stdout.readline()}
            assert len(names) == 2
            parent.kill()
            parent.wait()
            group = Slots(application)

            async def free():
                async with group.startup_lock():
                    return [number for number in (1, 2) if group.lock(str(number))]

            # The parent's slot becomes free, even though its child is still running.
            until(lambda: len(trio.run(free)) == 1)
            group.close()
        finally:
            os.killpg(parent.pid, signal.SIGKILL)


def test_child_that_rejoins_after_fork_gets_its_own_slot(application, tmp_path):
    with BlockingNode(Config.local(application, data_dir=tmp_path), after_fork="rejoin") as node:
        names = [node.name, f"{node.name}-2"]
        assert in_child(lambda: [member.name for member in node.members()][-1]) == repr(names[1])
    assert subdirectories(tmp_path) == ["1", "2"]


# Tests with several nodes in one process. Each node takes its own slot.


def local(application, name, **settings):
    return Config.local(application, name=name, **settings)


async def wait_until_joined(*nodes):
    await eventually(lambda: all(trio_nodes.states(n) == ["alive"] * len(nodes) for n in nodes))


async def test_new_nodes_join_after_the_runtime_directory_was_deleted(application):
    async with Node(local(application, "a")) as a, Node(local(application, "b")) as b:
        await wait_until_joined(a, b)
        # The next node generates a new secret before `a` and `b` notice the deletion.
        clean_up(application)
        async with Node(local(application, "c")) as c:
            assert c.config.secret != a.config.secret
            await wait_until_joined(a, b, c)
            async with Node(local(application, "d")) as d:
                await wait_until_joined(a, b, c, d)
                assert d.config.secret == a.config.secret, "the older secret must win"


async def test_two_applications_form_separate_clusters(application):
    other = f"{application}2"
    async with Node(local(application, "a")) as a, Node(local(other, "x")) as x:
        async with Node(local(application, "b")) as b:
            await wait_until_joined(a, b)
        assert a.config.secret != x.config.secret
        await x.join([str(a.address)])
        await eventually(lambda: a.statistics().dropped)
        assert trio_nodes.states(x) == ["alive"]
    clean_up(other)


async def test_agent_joins_by_application_name(agent_packages, application):
    command = [sys.executable, "-m", "coterie", "agent", "--http", "127.0.0.1:0"]
    command += ["--data-dir", ":memory:"]
    async with Node(Config.local(application)) as node:
        with subprocess.Popen([*command, "--application", application]) as agent:  # noqa: ASYNC220
            await eventually(lambda: trio_nodes.states(node) == ["alive"] * 2)
            agent.terminate()
            await eventually(lambda: trio_nodes.states(node) == ["alive", "left"])


async def test_data_loss_warning_is_suppressed_for_the_last_process_of_a_group(
    application, caplog, port
):
    async with Node(Config.local(application)) as first:
        first.counter("writes").increment()
    assert not caplog.records, "the last process of an application must exit quietly"
    async with Node(trio_nodes.config("alone", bind=f"127.0.0.1:{port}")) as node:
        node.counter("writes").increment()
    assert "has no data directory, so its data is lost" in caplog.text


async def test_restarted_node_reuses_its_slot_and_identity(application):
    node = Node(Config.local(application))
    async with node, Node(Config.local(application)) as second:
        names, ids = (node.name, second.name), (node.id, second.id)
        assert names[1] == f"{names[0]}-2"
        assert ids[0] != ids[1]
    async with node:
        assert (node.name, node.id) == (names[0], ids[0]), "the identity must not change"
        assert node.readiness.ready, "there is no other process to wait for"


async def test_directory_with_two_paths_is_used_once(application, monkeypatch, tmp_path):
    directories = [tmp_path / "a" / "group", tmp_path / "b" / "group"]
    (tmp_path / "a").mkdir()
    (tmp_path / "b").symlink_to(tmp_path / "a")
    monkeypatch.setattr(slots, "group_directories", lambda _: directories)
    monkeypatch.setattr(slots, "make_private", lambda path: path.mkdir(exist_ok=True))
    with trio.fail_after(10):
        async with Node(local(application, "a")) as a, Node(local(application, "b")) as b:
            await wait_until_joined(a, b)
    assert {path.name for path in directories[0].iterdir()} == {"gate", "secret", "1", "2"}


async def test_stuck_startup_lock_does_not_block_other_processes(application):
    async with Node(local(application, "a")) as a:
        startup_locks = [
            directory / "gate" for directory in group_directories(application) if directory.exists()
        ]
        with ExitStack() as stack:
            for startup_lock in startup_locks:
                fcntl.flock(stack.enter_context(startup_lock.open("ab")), fcntl.LOCK_EX)
            with trio.fail_after(10):
                async with Node(local(application, "b")) as b:
                    await wait_until_joined(a, b)


@pytest.mark.parametrize("content", [b"", b"WuJXyg0o2cYRq"])
async def test_group_agrees_on_a_secret_if_the_file_has_none(application, content):
    async with Node(local(application, "a")):
        pass
    files = [
        directory / "secret" for directory in group_directories(application) if directory.exists()
    ]
    for file in files:
        file.write_bytes(content)
    async with Node(local(application, "a")) as a, Node(local(application, "b")) as b:
        await wait_until_joined(a, b)
        assert {file.read_bytes().strip() for file in files} == {content or a.config.secret}


async def test_node_with_private_data_dir_recovers_its_data_in_a_different_slot(
    application, monkeypatch, tmp_path
):
    monkeypatch.setattr(orphan_scan, "FIRST_SCAN_DELAY_SECONDS", 0)
    mine = local(application, "mine", data_dir=tmp_path / "mine")
    async with Node(mine) as node:
        node.counter("writes").increment()
        for flight in range(1000):
            node.bounded(f"seats {flight}").increment(3)
    first = local(application, "other", data_dir=tmp_path / "other")
    async with Node(first) as other, Node(mine) as node:
        assert (other.config.data_dir.name, node.config.data_dir.name) == ("1", "2")
        await eventually(lambda: node.counter("writes").value == 1)
        seats = [each.bounded(f"seats {n}") for n in range(0, 1000, 50) for each in (other, node)]
        await eventually(lambda: sum(counter.rights for counter in seats) == 60, 60)


async def test_node_with_private_data_dir_prefers_its_previous_slot(application, tmp_path):
    first, second = (local(application, each, data_dir=tmp_path / each) for each in ("a", "b"))
    async with Node(first), Node(second) as node:
        node.counter("writes").increment()
    async with Node(second) as node:
        assert node.config.data_dir.name == "2"
        assert node.counter("writes").value == 1


async def test_runtime_directory_of_another_user_is_rejected(application, monkeypatch):
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    # With a fake user ID, new directories appear to belong to another user.
    monkeypatch.setattr(os, "geteuid", lambda: 987654)
    with pytest.raises(StartError, match="is not a directory owned by this user"):
        async with Node(local(application, "a")):
            pass
    for directory in group_directories(application):
        directory.parent.rmdir()


def test_directory_names_are_unique_and_safe():
    names = [
        "shop",
        "Shop",
        "shop ",
        "sh/op",
        "sh-op",
        "sh op",
        "..",
        ".",
        "/",
        "x" * 200,
        "x" * 201,
    ]
    names += ["店", "商店", "é", "e\u0301", "\udcff", "a\0", directory_name("Shop")]
    directories = [directory_name(name) for name in names]
    assert directories[0] == "shop"
    assert len({directory.casefold() for directory in directories}) == len(names)
    assert all(
        directory.isascii() and len(directory) < 64 and "/" not in directory
        for directory in directories
    )
    assert not {".", ".."} & set(directories)
