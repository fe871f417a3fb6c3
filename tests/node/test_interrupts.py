"""An interrupt, or an error, between any two steps of a node: the others learn that it left, its
directory opens again, and no write that was saved is lost.
"""

import faulthandler
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import trio

from coterie import node as package
from coterie.node import Config, Node
from coterie.node.storage.disk import Disk
from tests.node.waiting import until

FOLDER = str(Path(package.__file__).parent)


START_AND_SAVE = [
    *("Node.__aenter__", "Runtime.start", "Runtime._create_components", "Runtime._open_disk"),
    *("Runtime._start_tasks", "Runtime._wait_for_siblings"),
    *("Disk.__init__", "Disk.load", "Disk.save", "Disk.run"),
    *("Disk.commit", "Disk._save_waiting", "Disk._commit", "Disk._check_files"),
]


class Breakpoint:
    """Calls `act` once, in a function of `node/` in which no earlier one did; with `functions`,
    before every line of these. With `every`, it leaves out the places in between.
    """

    def __init__(self, act, *functions, every=1):
        self.act = act
        self.functions = functions
        self.every = every
        self.seen = set()
        self.line = None

    def __enter__(self):
        self.line = None
        threading.settrace(self.trace)
        sys.settrace(self.trace)

    def __exit__(self, *_):
        sys.settrace(None)
        threading.settrace(None)

    def trace(self, frame, event, _):
        code = frame.f_code
        if self.line is not None or not code.co_filename.startswith(FOLDER):
            return None
        if self.functions and code.co_qualname not in self.functions:
            return None
        line = code.co_qualname, frame.f_lineno if self.functions else 0
        if event == "line" and line not in self.seen:
            self.seen.add(line)
            if len(self.seen) % self.every == 0:
                self.line = line
                self.act()
        return self.trace


class Observer:
    """Another member, in a thread of its own: no interrupt reaches it."""

    def __enter__(self):
        self.ready, self.end = threading.Event(), trio.Event()
        self.thread = threading.Thread(target=trio.run, args=(self.main,))
        self.thread.start()
        self.ready.wait(20)
        return self

    async def main(self):
        self.token = trio.lowlevel.current_trio_token()
        async with Node(Config(name="observer", bind="127.0.0.1:0", profile="local")) as self.node:
            self.ready.set()
            await self.end.wait()

    def states(self):
        """The states of the other members."""
        members = trio.from_thread.run_sync(self.node.members, trio_token=self.token)
        return {member.state for member in members if member.name != "observer"}

    def __exit__(self, *_):
        trio.from_thread.run_sync(self.end.set, trio_token=self.token)
        self.thread.join()


class Program:
    """Counts and saves, until it ends or is ended."""

    def __init__(self, directory, join):
        settings = {"bind": "127.0.0.1:0", "profile": "local"}
        self.config = Config(name="counts", data_dir=directory, join=join, **settings)
        self.made = self.saved = 0

    async def main(self):
        async with Node(self.config) as node:
            visits = node.counter("visits")
            assert self.saved <= visits.value <= self.made
            self.made = self.saved = visits.value
            for _ in range(3):
                self.made += 1
                visits.increment()
                await node.sync(acks=1, timeout=30)
                self.saved += 1


def end_everywhere(act, kind, directory, *functions, every=1):
    """End a program by `act` at each place in turn; print how many there were."""
    with Observer() as observer:
        program = Program(directory, [str(observer.node.address)])
        point = Breakpoint(act, *functions, every=every)
        while True:
            try:
                with point:
                    trio.run(program.main)
            except kind:
                assert point.line, "nothing was broken"
            if point.line is None:
                break
            until(lambda: observer.states() <= {"left"}, 10)
        assert program.saved >= 3
    print(len(point.seen))


def interrupt():
    signal.raise_signal(signal.SIGINT)


def fail():
    raise ZeroDivisionError


async def write_here(disk, records):
    """As `Disk.write`, without a thread: these go on after an error, and are traced no more."""
    disk._commit(records)


def interrupt_everywhere(directory, every):
    end_everywhere(interrupt, KeyboardInterrupt, directory, every=every)


def fail_everywhere(directory, every):
    Disk.write = write_here
    end_everywhere(fail, ZeroDivisionError, directory, *START_AND_SAVE, every=every)


def run(function, directory, *arguments):
    """Run a function of this module in a process of its own, and return what it prints."""
    call = f"{function.__name__}(sys.argv[1], *{arguments})"
    code = f"from tests.node.test_interrupts import *; {call}"
    command = [sys.executable, "-c", code, str(directory)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


places = pytest.mark.parametrize("every", [8, pytest.param(1, marks=pytest.mark.long)])


@places
@pytest.mark.timeout(300)
def test_an_interrupt_in_any_function_is_a_leave(tmp_path, every):
    assert int(run(interrupt_everywhere, tmp_path, every)) > 50


@places
@pytest.mark.timeout(300)
def test_an_error_at_any_line_of_a_start_or_a_save_is_a_leave(tmp_path, every):
    """Such as a lack of memory."""
    assert int(run(fail_everywhere, tmp_path, every)) > 50


def interrupt_writes(directory):
    """Ten times, interrupt a program while it writes, and start it again."""
    faulthandler.dump_traceback_later(200, exit=True)
    config = Config(name="writes", bind="127.0.0.1:0", profile="local", data_dir=directory)
    made = 0

    async def write(after):
        nonlocal made
        async with Node(config) as node:
            visits, entries = node.counter("visits"), node.map("entries")
            assert visits.value in (made, made + 1)
            assert visits.value - len(entries) in (0, 1)
            made = visits.value
            if made:
                entries[str(made)] = made  # the interrupt may have come before it
            threading.Timer(after, os.kill, (os.getpid(), signal.SIGINT)).start()
            while True:
                for _ in range(100):
                    visits.increment()
                    made += 1
                    entries[str(made)] = made
                await trio.lowlevel.checkpoint()

    for number in range(10):
        try:
            trio.run(write, 0.01 + number * 0.0074)
        except KeyboardInterrupt:
            print(made)


@pytest.mark.timeout(300)
def test_an_interrupted_program_has_every_write_when_it_starts_again(tmp_path):
    made = [int(line) for line in run(interrupt_writes, tmp_path).split()]
    assert len(made) == 10
    assert made == sorted(made)
