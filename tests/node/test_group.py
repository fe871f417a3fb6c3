"""Processes of one application on one machine, which find each other: `Config.local`."""

from __future__ import annotations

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
from coterie.node.durations import NS
from coterie.node.local_group import shared_data_dir as parts_module
from coterie.node.local_group import slots as places
from coterie.node.local_group.runtime_dirs import folder_name, group_folders
from coterie.node.local_group.slots import Places
from tests.node import test_node
from tests.node.threaded.test_forks import in_child
from tests.node.waiting import until
from tests.node.workers import FORKS, Worker, clean_up, meet


@pytest.fixture(scope="module")
def forks():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", FORKS], **pipes) as process:
        yield process


@pytest.fixture
def start(application, forks):
    with ExitStack() as stack:

        def start(application=application, **options):
            worker = Worker(application, forks=forks, **options)
            stack.callback(worker.close)
            return worker

        yield start


def parts(directory):
    return sorted(path.name for path in directory.iterdir() if path.is_dir())


def test_the_first_process_is_killed_and_started_again(start):
    workers = [start() for _ in range(3)]
    meet(workers)
    names = {worker.name: worker for worker in workers}
    assert len(names) == 3
    first = names[min(names)]
    workers.remove(first)
    first.kill()
    workers.append(start())
    meet(workers)
    assert {worker.name for worker in workers} == set(names), "it got the free place"


@pytest.mark.slow
def test_eight_processes_start_at_once(start):
    workers = [start() for _ in range(8)]
    meet(workers)
    assert len({worker.name for worker in workers}) == 8


def test_the_last_process_hears_from_the_system_that_the_others_were_killed(application, start):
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


def test_the_environment_of_a_process_does_not_matter(start, tmp_path):
    bare = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
    login = bare | {"HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)}
    elsewhere = bare | {"TMPDIR": str(tmp_path)}
    meet([start(env=bare), start(env=login), start(env=elsewhere)])
    (secret,) = tmp_path.rglob("secret")
    assert secret.stat().st_mode & 0o777 == 0o600


def test_data_outlives_all_processes(start, tmp_path):
    workers = [start(data_dir=str(tmp_path)) for _ in range(2)]
    meet(workers)
    for worker in workers:
        worker.ask("write")
    for worker in workers:
        worker.kill()
    workers = [start(data_dir=str(tmp_path)) for _ in range(2)]
    until(lambda: all(worker.writes == 2 for worker in workers))
    assert parts(tmp_path) == ["1", "2"]


def test_what_only_an_unused_part_holds_is_brought_in(start, tmp_path):
    workers = [start(data_dir=str(tmp_path)) for _ in range(2)]
    meet(workers)
    first, last = sorted(workers, key=lambda worker: worker.name)
    first.kill()
    last.ask("write")
    last.kill()
    alone = start(data_dir=str(tmp_path))
    assert alone.writes == 0
    until(lambda: alone.writes == 1)


def test_the_data_of_a_node_without_an_application_is_brought_in(start, tmp_path):
    async def write():
        async with Node(test_node.config("alone", data_dir=tmp_path)) as node:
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


def test_forked_processes_have_places_of_their_own(application, tmp_path):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [sys.executable, "-c", FORK, application, str(tmp_path)]
    with subprocess.Popen(command, start_new_session=True, **pipes) as parent:
        try:
            names = {parent.stdout.readline(), parent.stdout.readline()}
            assert len(names) == 2
            parent.kill()
            parent.wait()
            group = Places(application)

            async def free():
                async with group.gate():
                    return [number for number in (1, 2) if group.lock(str(number))]

            until(lambda: len(trio.run(free)) == 1)  # that of the parent, whose child still runs
            group.close()
        finally:
            os.killpg(parent.pid, signal.SIGKILL)


def test_a_child_of_a_process_with_a_node_gets_a_place_too(application, tmp_path):
    with BlockingNode(Config.local(application, data_dir=tmp_path), after_fork="rejoin") as node:
        names = [node.name, f"{node.name}-2"]
        assert in_child(lambda: [member.name for member in node.members()][-1]) == repr(names[1])
    assert parts(tmp_path) == ["1", "2"]


# Within one process, where a node has a place as well.


def local(application, name, **settings):
    return Config.local(application, name=name, **settings)


async def all_meet(*nodes):
    await test_node.until(lambda: all(test_node.states(n) == ["alive"] * len(nodes) for n in nodes))


async def test_newcomers_find_those_that_run_after_the_folder_was_deleted(application):
    async with Node(local(application, "a")) as a, Node(local(application, "b")) as b:
        await all_meet(a, b)
        clean_up(application)  # the next one makes another secret before these two notice it
        async with Node(local(application, "c")) as c:
            assert c.config.secret != a.config.secret
            await all_meet(a, b, c)
            async with Node(local(application, "d")) as d:
                await all_meet(a, b, c, d)
                assert d.config.secret == a.config.secret, "the older one"


async def test_two_applications_are_two_clusters(application):
    other = f"{application}2"
    async with Node(local(application, "a")) as a, Node(local(other, "x")) as x:
        async with Node(local(application, "b")) as b:
            await all_meet(a, b)
        assert a.config.secret != x.config.secret
        await x.join([str(a.address)])
        await test_node.until(lambda: a.statistics().dropped)
        assert test_node.states(x) == ["alive"]
    clean_up(other)


async def test_an_agent_joins_by_the_name_of_the_application(application):
    command = [sys.executable, "-m", "coterie", "agent", "--http", "127.0.0.1:0"]
    async with Node(Config.local(application)) as node:
        with subprocess.Popen([*command, "--application", application]) as agent:  # noqa: ASYNC220
            await test_node.until(lambda: test_node.states(node) == ["alive"] * 2)
            agent.terminate()
            await test_node.until(lambda: test_node.states(node) == ["alive", "left"])


async def test_only_a_loss_that_others_could_prevent_is_a_warning(application, caplog):
    async with Node(Config.local(application)) as first:
        first.counter("writes").increment()
    assert not caplog.records, "the last process of an application ended"
    async with Node(test_node.config("alone")) as node:
        node.counter("writes").increment()
    assert "no other member holds all" in caplog.text


async def test_a_node_that_ended_starts_again_in_its_place(application):
    node = Node(Config.local(application))
    async with node, Node(Config.local(application)) as second:
        names, ids = (node.name, second.name), (node.id, second.id)
        assert names[1] == f"{names[0]}-2"
        assert ids[0] != ids[1]
    async with node:
        assert (node.name, node.id) == (names[0], ids[0]), "the same member to all others"
        assert node.readiness.ready, "no other runs, so there is none to wait for"


async def test_a_folder_that_is_there_under_two_names_is_one(application, monkeypatch, tmp_path):
    folders = [tmp_path / "a" / "group", tmp_path / "b" / "group"]
    (tmp_path / "a").mkdir()
    (tmp_path / "b").symlink_to(tmp_path / "a")
    monkeypatch.setattr(places, "group_folders", lambda _: folders)
    monkeypatch.setattr(places, "make_private", lambda path: path.mkdir(exist_ok=True))
    with trio.fail_after(10):
        async with Node(local(application, "a")) as a, Node(local(application, "b")) as b:
            await all_meet(a, b)
    assert {path.name for path in folders[0].iterdir()} == {"gate", "secret", "1", "2"}


async def test_a_process_that_is_stopped_as_it_starts_does_not_stop_others(application):
    async with Node(local(application, "a")) as a:
        gates = [folder / "gate" for folder in group_folders(application) if folder.exists()]
        with ExitStack() as stack:
            for gate in gates:
                fcntl.flock(stack.enter_context(gate.open("ab")), fcntl.LOCK_EX)
            with trio.fail_after(10):
                async with Node(local(application, "b")) as b:
                    await all_meet(a, b)


@pytest.mark.parametrize("content", [b"", b"WuJXyg0o2cYRq"])
async def test_half_a_secret_is_made_again(application, content):
    async with Node(local(application, "a")):
        pass
    files = [folder / "secret" for folder in group_folders(application) if folder.exists()]
    for file in files:
        file.write_bytes(content)
    async with Node(local(application, "a")) as a, Node(local(application, "b")) as b:
        await all_meet(a, b)
        assert {file.read_bytes().strip() for file in files} == {a.config.secret}


async def test_a_process_with_its_own_directory_finds_its_data_in_any_place(
    application, monkeypatch, tmp_path
):
    monkeypatch.setattr(parts_module, "SETTLED", 0)
    mine = local(application, "mine", data_dir=tmp_path / "mine")
    async with Node(mine) as node:
        node.counter("writes").increment()
        for flight in range(1000):
            node.bounded(f"seats {flight}").increment(3)
    first = local(application, "other", data_dir=tmp_path / "other")
    async with Node(first) as other, Node(mine) as node:
        assert (other.config.data_dir.name, node.config.data_dir.name) == ("1", "2")
        await test_node.until(lambda: node.counter("writes").value == 1)
        seats = [each.bounded(f"seats {n}") for n in range(0, 1000, 50) for each in (other, node)]
        await test_node.until(lambda: sum(counter.rights for counter in seats) == 60, 60)


async def test_a_process_with_its_own_directory_has_its_data_at_once(application, tmp_path):
    first, second = (local(application, each, data_dir=tmp_path / each) for each in ("a", "b"))
    async with Node(first), Node(second) as node:
        node.counter("writes").increment()
    async with Node(second) as node:
        assert node.config.data_dir.name == "2"
        assert node.counter("writes").value == 1


async def test_a_folder_of_another_user_is_refused(application, monkeypatch):
    monkeypatch.delenv("XDG_RUNTIME_DIR", raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 987654)  # what is made now belongs to another one
    with pytest.raises(StartError, match="is not a folder of this user"):
        async with Node(local(application, "a")):
            pass
    for folder in group_folders(application):
        folder.parent.rmdir()


def test_each_application_has_a_folder_of_its_own():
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
    names += ["店", "商店", "é", "e\u0301", "\udcff", "a\0", folder_name("Shop")]
    folders = [folder_name(name) for name in names]
    assert folders[0] == "shop"
    assert len({folder.casefold() for folder in folders}) == len(names)
    assert all(folder.isascii() and len(folder) < 64 and "/" not in folder for folder in folders)
    assert not {".", ".."} & set(folders)
