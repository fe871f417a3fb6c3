"""`BlockingNode`: a member for programs without an event loop."""

import gc
import io
import logging
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest

from coterie import BlockingNode, Config
from coterie.crdt import CrdtError, ORSet, PNCounter
from coterie.node import (
    CallTimeout,
    ConfigError,
    CounterChanged,
    DiskError,
    MemberJoined,
    MemberLeft,
    NodeClosed,
    NodeError,
    Snapshot,
    StartError,
    SyncTimeout,
)
from coterie.node.threaded import process
from tests.node.waiting import until


def config(name, *others, **settings):
    join = [str(other.address) for other in others]
    settings = {"bind": "127.0.0.1:0", "profile": "local", "join": join} | settings
    return Config(name=name, **settings)


@pytest.fixture
def a():
    with BlockingNode(config("a")) as node:
        yield node


@pytest.fixture
def b(a):
    with BlockingNode(config("b", a)) as node:
        a.sync(acks=2, timeout=20)
        yield node


def test_writes_reach_the_other_member(a, b):
    a.counter("visits").increment()
    a.set("online").add("alice")
    a.map("config")["theme"] = "dark"
    a.sync(acks="all", timeout=20)
    assert b.counter("visits").value == 1
    assert "alice" in b.set("online")
    assert dict(b.map("config")) == {"theme": "dark"}
    assert b.names() == {"config": "map", "online": "set", "visits": "counter"}
    assert {member.name: member.state for member in b.members()} == {"a": "alive", "b": "alive"}
    until(lambda: a.digest() == b.digest())


def test_no_change_of_several_threads_is_lost(a, b):
    def work(node):
        visits = node.counter("visits")
        for number in range(500):
            visits.increment()
            node.set("numbers").add(number)
            node.ormap("nested").counter("visits").increment()

    threads = [threading.Thread(target=work, args=(node,)) for node in (a, a, a, a, b, b)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert a.counter("visits").value >= 2000
    a.sync(acks="all", timeout=20)
    b.sync(acks="all", timeout=20)
    for node in (a, b):
        assert node.counter("visits").value == 3000
        assert node.ormap("nested").counter("visits").value == 3000
        assert node.set("numbers").value == set(range(500))


def test_a_map_can_be_read_while_others_delete_from_it(a):
    entries = a.map("entries")
    stop = threading.Event()

    def work():
        while not stop.is_set():
            entries.update(dict.fromkeys(map(str, range(300)), 1))
            for key in map(str, range(300)):
                del entries[key]

    thread = threading.Thread(target=work)
    thread.start()
    try:
        for _ in range(50):
            assert set(dict(entries.items()).values()) <= {1}
            assert set(entries.values()) <= {1}
            assert len(list(entries)) <= 300
    finally:
        stop.set()
        thread.join()


def test_values_are_those_of_crdt(a):
    visits = a.counter("visits")
    assert isinstance(visits, PNCounter)
    visits.increment(3)
    copy = visits.fork("copy")
    assert type(copy) is PNCounter
    assert copy == visits
    alone = PNCounter("alone")
    alone.merge(visits)
    assert alone.value == 3
    assert PNCounter.from_bytes(visits.to_bytes(), "again").value == 3
    with pytest.raises(CrdtError, match="merge into the whole"):
        visits.merge(alone)
    with pytest.raises(CrdtError, match="is a counter"):
        a.set("visits")
    with pytest.raises(CrdtError, match="cannot be merged"):
        ORSet("s").merge(visits)


def test_a_name_can_get_another_type_when_nothing_of_the_first_is_left(a):
    a.set("name").add(1)
    a.set("name").remove(1)
    a.counter("name").increment()
    with pytest.raises(CrdtError, match="is a counter"):
        a.set("name")


def test_a_watch_gives_a_snapshot_and_then_changes(a):
    watch = a.watch("visits")
    assert watch.get(timeout=20) == Snapshot({})
    with pytest.raises(TimeoutError):
        watch.get(timeout=0)
    threading.Timer(0.01, a.counter("visits").increment).start()
    assert next(watch) == CounterChanged("visits", 1)
    with pytest.raises(CallTimeout):
        next(a.events(timeout=0.01))


def test_iterations_end_when_the_node_leaves():
    with BlockingNode(config("a")) as a:
        events, watch, said = a.events(), a.watch(), []
        next(watch)
        thread = threading.Thread(target=lambda: said.extend(events))
        thread.start()
    thread.join(20)
    assert not thread.is_alive()
    with pytest.raises(NodeClosed):
        next(watch)
    with pytest.raises(NodeClosed):
        events.get()


def test_events_before_the_start_are_not_missed(a):
    b = BlockingNode(config("b", a))
    events = b.events()
    with b:
        joined = events.get(timeout=20)
        assert isinstance(joined, MemberJoined)
        assert joined.member.name == "a"


def test_messages(a, b):
    heard = b.broadcasts("deploy")
    a.broadcast("deploy", {"version": 7})
    assert heard.get(timeout=20).payload == {"version": 7}
    b.answer("load", lambda question: [question.asker, b.counter("load").value])
    answers = a.query("load", where=["b"], timeout=20)
    assert [answer.payload for answer in answers] == [["a", 0]]
    assert answers.silent == ()
    with pytest.raises(TypeError):
        b.answer("load", 7)
    b.answer("load", None)


def test_an_answer_that_exits_fails_alone(a, b):
    b.answer("load", lambda _: sys.exit())
    assert list(a.query("load", where=["b"], timeout=20)) == []
    b.answer("load", lambda _: 1)
    assert [answer.payload for answer in a.query("load", where=["b"], timeout=20)] == [1]


def test_an_answer_that_takes_for_ever_costs_the_node_nothing(a, b):
    hold = threading.Event()
    b.answer("slow", lambda _: hold.wait(60))
    answers = a.query("slow", where=["b"], timeout=0.3)
    assert list(answers) == []
    assert answers.silent == ("b",)
    hold.set()


def test_tags_change_as_a_whole_in_any_thread(a, b):
    threads = [
        threading.Thread(target=a.tags.update, kwargs={f"tag-{number}": "x"})
        for number in range(16)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(a.tags) == 16
    assert a.tags.pop("tag-3") == "x"
    with pytest.raises(ConfigError):
        a.tags["role"] = 7
    until(lambda: [len(member.tags) for member in b.members() if member.name == "a"] == [15])


def test_calls_that_wait_end_in_time(a):
    before = time.monotonic()
    with pytest.raises(SyncTimeout):
        a.sync(acks=2, timeout=0.05)
    with pytest.raises(ValueError, match="acks is"):
        a.sync(acks=0, timeout=1)
    with pytest.raises(OSError, match=r"two\.\.dots"):
        a.join(["two..dots"])
    assert time.monotonic() - before < 20


def test_before_the_start_and_after_the_end():
    node = BlockingNode(config("a"))
    for call in (node.members, lambda: node.counter("x"), node.leave, lambda: node.tags["x"]):
        with pytest.raises(NodeClosed, match="not started; try: with BlockingNode"):
            call()
    node.close()
    with node:
        visits = node.counter("visits")
        visits.increment()
        with pytest.raises(NodeError, match="runs already"):
            node.start()
    assert visits.value == 1
    assert node.phase == "left"
    for call in (
        lambda: node.counter("x"),
        node.leave,
        lambda: node.sync(acks=1, timeout=1),
        lambda: node.tags.update(x="y"),
        lambda: node.why("b"),
    ):
        with pytest.raises(NodeClosed, match="left"):
            call()
    with pytest.raises(CrdtError, match="left"):
        visits.increment()
    with node:
        visits.increment()
        assert node.counter("visits").value == 1, "a new start has none of the old data"


def test_a_start_that_fails_says_why_and_leaves_nothing():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        node = BlockingNode(config("a", bind=f"127.0.0.1:{taken.getsockname()[1]}"))
        with pytest.raises(StartError, match="taken"), node:
            pass
    with node:
        assert node.phase == "running"


async def test_the_wrong_kind_of_block_is_named():
    with pytest.raises(NodeError, match="AsyncioNode"):
        async with BlockingNode(config("a")):
            pass


def test_an_error_in_the_block_passes():
    with pytest.raises(ZeroDivisionError), BlockingNode(config("a")):
        raise ZeroDivisionError


def test_a_disk_error_can_be_caught(tmp_path):
    def work():
        with BlockingNode(config("a", data_dir=tmp_path / "a")) as node:
            shutil.rmtree(tmp_path / "a")
            while True:
                node.counter("visits").increment()
                node.sync(acks=1, timeout=20)

    with pytest.raises(DiskError):
        work()


def test_a_disk_error_is_told_at_the_end_of_a_block_that_did_not_notice(tmp_path):
    def work():
        with BlockingNode(config("a", data_dir=tmp_path / "a")) as node:
            shutil.rmtree(tmp_path / "a")
            node.counter("visits").increment()
            until(lambda: node.phase == "left")

    with pytest.raises(DiskError):
        work()


def test_a_signal_handler_may_read_and_write(a):
    """Python runs it between two steps of the main thread, also within a call of the node."""
    handled = []

    def handle(*_):
        a.counter("signals").increment()
        handled.append(a.counter("visits").value)
        try:
            a.tags.update(x="y")
        except NodeError as error:
            assert "a call within a call" in str(error)  # noqa: PT017  # it may also work
        signal.setitimer(signal.ITIMER_REAL, 0.001)

    before = signal.signal(signal.SIGALRM, handle)
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.001)
        for _ in range(2000):
            a.counter("visits").increment()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    assert a.counter("visits").value == 2000
    assert a.counter("signals").value == len(handled) > 0


def test_calls_that_wait_are_refused_within_a_call(a):
    """As a signal handler makes them: the node's thread waits for the call that it interrupted."""
    watch = a.watch()
    next(watch)
    with a._door.held():
        for call in (a.close, a.leave, watch.get, partial(a.sync, acks=1, timeout=5)):
            with pytest.raises(NodeError, match="within another call"):
                call()
    a.counter("visits").increment()


def test_of_several_threads_that_start_a_node_one_does():
    node, together, errors = BlockingNode(config("once")), threading.Barrier(8), []

    def start():
        together.wait()
        try:
            node.start()
        except NodeError as error:
            errors.append(str(error))

    threads = [threading.Thread(target=start) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(errors) == 7
    assert all("runs already" in error for error in errors)
    node.counter("visits").increment()
    node.close()


def test_a_finaliser_may_write(a):
    class Session:
        def __init__(self):
            self.itself = self  # so that the collector frees it, at any time and in any thread

        def __del__(self):
            a.counter("closed").increment()

    for _ in range(2000):
        Session()
        a.map("sessions")["latest"] = {"user": [1, 2, 3]}
    gc.collect()
    assert a.counter("closed").value == 2000


def test_an_interrupt_leaves_whole_writes(a, b):
    """As Ctrl-C in a plain script: `KeyboardInterrupt` comes between any two steps."""
    done, interrupts = 0, 0
    gc.disable()  # an interrupt in one of the callbacks that pytest's plugins have there is lost
    before = signal.signal(signal.SIGALRM, signal.default_int_handler)
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.0007, 0.0007)
        while interrupts < 300:
            try:
                a.counter("visits").increment()
                done += 1
            except KeyboardInterrupt:
                interrupts += 1
    except KeyboardInterrupt:
        interrupts += 1
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
        gc.enable()
    assert done <= a.counter("visits").value <= done + interrupts
    a.sync(acks="all", timeout=20)
    assert b.counter("visits").value == a.counter("visits").value


def test_a_value_may_be_logged_while_the_node_logs():
    """A handler is locked while it reads the value, and so the node must not wait for it."""
    logger, shown = logging.getLogger(), io.StringIO()
    handler = logging.StreamHandler(shown)
    logger.addHandler(handler)
    try:
        with BlockingNode(config("a")) as node:
            node.set("online").add("alice")
            spoken = []
            for _ in range(300):
                spoken.append(node._running().submit(partial(warn, "the node speaks")))
                logger.warning("seen: %s", node.set("online"))
            for each in spoken:
                each.result(20)
        process.log_thread.flush(20)
    finally:
        logger.removeHandler(handler)
    lines = shown.getvalue().splitlines()
    assert lines.count("the node speaks") == lines.count("seen: ORSet(frozenset({'alice'}))") == 300


async def warn(text):
    logging.getLogger("coterie").warning(text)


SCRIPT = """
import sys, signal
from coterie import BlockingNode, Config
config = Config(name="b", bind="127.0.0.1:0", profile="local", join=[sys.argv[1]])
node = BlockingNode(config).start()
node.sync(acks=2, timeout=20)
node.counter("visits").increment()
{}
"""


@pytest.mark.parametrize(
    ("ending", "status"),
    [
        ("", 0),
        ("raise SystemExit(3)", 3),
        ("1 / 0", 1),
        ("signal.signal(signal.SIGTERM, lambda *_: sys.exit())\nsignal.raise_signal(15)", 0),
        ("import threading; threading.Timer(0.1, node.counter('visits').increment).start()", 0),
        ("import gc; visits = node.counter('visits'); del node; gc.collect()", 0),
    ],
)
def test_a_program_that_ends_leaves(a, ending, status):
    events = a.events()
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT.format(ending), str(a.address)],
        timeout=60,
        check=False,
        capture_output=True,
        text=True,
    )
    assert done.returncode == status, done.stderr
    assert a.counter("visits").value == 1 + ("Timer" in ending)
    seen = [events.get(timeout=20) for _ in range(2)]
    assert isinstance(seen[1], MemberLeft)


@pytest.mark.parametrize(
    ("module", "attribute"), [("gevent.monkey", "is_module_patched"), ("eventlet.patcher", "x")]
)
def test_green_threads_are_refused(monkeypatch, module, attribute):
    class Patcher:
        is_module_patched = is_monkey_patched = staticmethod(lambda _: True)

    assert attribute
    monkeypatch.setitem(sys.modules, module, Patcher)
    with pytest.raises(NodeError, match=module.partition(".")[0]):
        BlockingNode(config("a"))


@pytest.mark.parametrize(
    ("options", "master", "worker", "remedy"),
    [
        ([], 0, 1, "enable-threads"),
        (["enable-threads"], 7, 0, "lazy-apps"),
        (["enable-threads"], 7, 1, None),
        (["enable-threads"], 0, 0, None),
        (["enable-threads", "py-call-osafterfork"], 7, 0, None),
    ],
)
def test_uwsgi_has_to_let_a_node_run(monkeypatch, options, master, worker, remedy):
    uwsgi = SimpleNamespace(
        opt=dict.fromkeys(options, True), cores=1, numproc=1,
        masterpid=lambda: master, worker_id=lambda: worker,
    )  # fmt: skip
    monkeypatch.setitem(sys.modules, "uwsgi", uwsgi)
    with nullcontext() if remedy is None else pytest.raises(NodeError, match=remedy):
        BlockingNode(config("a")).start().close()


def test_the_end_of_a_program_waits_for_no_node_for_ever(monkeypatch, a):
    class Stuck:
        def stop(self):
            pass

        def wait_for_end(self, timeout):
            assert timeout <= process.EXIT_PATIENCE

    stuck = Stuck()
    monkeypatch.setattr(process, "_running", {stuck})
    process.leave_all()
    assert a.phase == "running"
    assert os.getpid()
