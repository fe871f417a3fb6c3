"""A threaded node leaves before an unhandled SIGTERM ends its process."""

import signal
import subprocess
import sys
from contextlib import ExitStack
from textwrap import dedent

import psutil
import pytest

from coterie import BlockingNode, Config
from coterie.node.threaded.termination import SIGNAL_DEBOUNCE_SECONDS
from tests.marks import unix_only
from tests.namespaces import CONTAINER, containers
from tests.node.threaded_nodes import config
from tests.waiting import until

pytestmark = unix_only("SIGTERM")

PRELUDE = """
import asyncio, multiprocessing, os, signal, sys, threading, time
from coterie import AsyncioNode, BlockingNode, Config

def say(*words):
    print(*words, flush=True)

def terminate():
    signal.raise_signal(signal.SIGTERM)

config = Config(name="worker", bind="127.0.0.1:0", join=sys.argv[1:], profile="local")
"""
START = "node = BlockingNode(config).start()\n"


@pytest.fixture
def peer():
    with BlockingNode(config("peer")) as node:
        yield node


@pytest.fixture
def run(peer):
    """Return a function that starts a program whose `config` joins `peer`."""
    with ExitStack() as stack:

        def start(*parts, within=()):
            source = PRELUDE + "".join(map(dedent, parts))
            command = [*within, sys.executable, "-c", source, str(peer.address)]
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
            process = stack.enter_context(subprocess.Popen(command, **pipes))
            stack.callback(process.kill)
            return process

        yield start


def finish(process, seconds=20):
    """Return the exit status and the remaining output, which must come without a traceback."""
    output, errors = process.communicate(timeout=seconds)
    assert "Traceback" not in errors
    return process.returncode, output.split()


def wait_for_leave(peer):
    until(lambda: [member.name for member in peer.members(state="left")] == ["worker"])


@pytest.mark.parametrize(
    "body",
    [
        """
        node = BlockingNode(config).start()
        node.counter("sales").increment(3)
        try:
            terminate()
        except:
            say("caught")
        say("continued")
        """,
        """
        async def main():
            async with AsyncioNode(config) as node:
                node.counter("sales").increment(3)
                asyncio.get_running_loop().call_soon(terminate)
                await asyncio.sleep(60)

        asyncio.run(main())
        """,
        """
        node = BlockingNode(config).start()
        with node.batch():
            node.counter("sales").increment(1)
            terminate()
            node.counter("sales").increment(2)
        say("continued")
        """,
        """
        from functools import partial
        from trio._core._wakeup_socketpair import WakeupSocketpair as Wakeups

        node = BlockingNode(config).start()
        node.counter("sales").increment(3)
        # The signal finds the main thread in trio, where it holds the lock of the node's queue.
        wake = Wakeups.wakeup_thread_and_signal_safe
        scope = {"__name__": "trio", "wake": wake, "stop": partial(signal.raise_signal, 15)}
        Wakeups.wakeup_thread_and_signal_safe = eval(
            "lambda self: (setattr(type(self), wake.__name__, wake), wake(self), stop())", scope
        )
        node.sync()
        time.sleep(60)
        """,
    ],
    ids=["bare except", "asyncio", "batch", "lock of trio"],
)
def test_node_hands_off_its_writes_and_the_program_stops_at_once(run, peer, body):
    assert finish(run(body)) == (-signal.SIGTERM, [])
    wait_for_leave(peer)
    assert peer.counter("sales").value == 3


def test_other_threads_see_no_effect_of_the_leave(run, peer):
    process = run(START, """
        def work():
            for job in node.work("todo"):
                pass
            say("drained")

        def wait():
            try:
                node.sync(acks=3, timeout=60)
            finally:
                say("failed")

        node.map("m")["k"] = 1
        for target in (work, wait):
            threading.Thread(target=target).start()
        node.sync(acks=2, timeout=30)
        terminate()
        """)  # fmt: skip
    assert finish(process) == (-signal.SIGTERM, [])
    wait_for_leave(peer)


@pytest.mark.parametrize("needed", ["with lock: pass", "other.counter('c').increment()"])
def test_batch_of_another_thread_ends_although_it_needs_what_the_signal_stops(run, peer, needed):
    process = run(START, f"""
        other = BlockingNode(Config(bind="127.0.0.1:0")).start()
        lock, is_open = threading.Lock(), threading.Event()

        def sell():
            with node.batch():
                node.counter("sales").increment()
                is_open.set()
                while not other._lock.is_holding_callers:
                    time.sleep(0.01)
                {needed}

        with lock:
            threading.Thread(target=sell).start()
            is_open.wait()
            terminate()
        time.sleep(60)
        """)  # fmt: skip
    assert finish(process) == (-signal.SIGTERM, [])
    wait_for_leave(peer)
    assert peer.counter("sales").value == 1


def test_signal_that_is_delivered_twice_counts_once(run, peer):
    process = run(START, "with node.batch():\n terminate(); terminate()\ntime.sleep(60)")
    assert finish(process) == (-signal.SIGTERM, [])
    wait_for_leave(peer)


ENDLESS_BATCH = f"""
with node.batch():
    terminate()
    time.sleep({2 * SIGNAL_DEBOUNCE_SECONDS})
    terminate()
    say("continued")
"""


def test_second_signal_ends_the_process_at_once(run):
    assert finish(run(START, ENDLESS_BATCH)) == (-signal.SIGTERM, [])


@containers
def test_first_process_of_a_container_exits_with_143(run, peer):
    process = run(START, "say(os.getpid())\ntime.sleep(60)", within=CONTAINER)
    assert process.stdout.readline() == "1\n"
    psutil.Process(process.pid).children()[0].terminate()
    assert finish(process) == (143, [])
    wait_for_leave(peer)
    assert finish(run(START, ENDLESS_BATCH, within=CONTAINER)) == (143, [])


INSTALL = "previous = signal.signal(signal.SIGTERM, handler)\n"


@pytest.mark.parametrize(
    "setup",
    [
        INSTALL + START,
        START + INSTALL + "node.close()\nnode.start()\n",
        START + "if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:\n " + INSTALL,
    ],
    ids=["before", "after", "if there is none"],
)
def test_handler_of_the_program_wins_and_may_call_the_previous_one(run, setup):
    handler = "def handler(*arguments):\n if callable(previous): previous(*arguments)\n"
    process = run(handler, setup, "terminate()\nsay(node.phase)")
    assert finish(process) == (0, ["running"])


def test_handler_in_c_wins(run):
    setup = "import faulthandler\nfaulthandler.register(signal.SIGTERM, open(os.devnull, 'w'))\n"
    assert finish(run(setup, START, "terminate()\nsay(node.phase)")) == (0, ["running"])


def test_forked_child_ends_at_a_signal_that_follows_the_fork_at_once(run):
    process = run(START, """
        for _ in range(20):
            child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[5])
            child.start()
            child.terminate()
            child.join()
            say(child.exitcode)
        """)  # fmt: skip
    assert finish(process, 120) == (0, [str(-signal.SIGTERM)] * 20)


def test_pool_worker_installs_no_handler(run):
    process = run("""
        import ctypes

        def read_handler():
            BlockingNode(config).start()
            return ctypes.pythonapi.PyOS_getsig(int(signal.SIGTERM))

        with multiprocessing.get_context("fork").Pool(1) as pool:
            say(pool.apply(read_handler))
        """)
    assert finish(process) == (0, ["0"])


@pytest.mark.needs_packages("uvicorn")
def test_node_that_starts_before_the_import_of_uvicorn_leaves(run, peer):
    process = run(START, """
        import uvicorn

        async def app(scope, receive, send):
            while not hasattr(uvicorn.Server.shutdown, "__wrapped__"):
                await asyncio.sleep(0.01)
            terminate()

        async def start(scope, receive, send):
            tasks.append(asyncio.create_task(app(scope, receive, send)))

        tasks = []
        uvicorn.run(start, port=0)
        """)  # fmt: skip
    assert finish(process) == (-signal.SIGTERM, [])
    wait_for_leave(peer)


def test_restart_after_sigterm_finds_every_sale(run, tmp_path):
    settings = f"Config(bind='127.0.0.1:0', data_dir={str(tmp_path)!r})"
    process = run(f"""
        stock = BlockingNode({settings}).start().bounded("stock")
        stock.increment(100)
        stock.decrement(7)
        terminate()
        """)
    assert finish(process) == (-signal.SIGTERM, [])
    with BlockingNode(Config(bind="127.0.0.1:0", data_dir=tmp_path)) as node:
        assert node.bounded("stock").value == 93
