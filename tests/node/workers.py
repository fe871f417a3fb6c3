"""Worker processes for tests of `Config.local`."""

import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from coterie.node.local_group.runtime_dirs import directory_name, group_directories
from tests.waiting import until

PROGRAM = """
import json, sys, trio
from coterie import Config, Node

async def main():
    async with Node(Config.local(**json.loads(sys.argv[1]))) as node:
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            if line == "write\\n":
                node.counter("writes").increment()
                await node.sync(acks=1, timeout=20)
            alive = [member.name for member in node.members() if member.state == "alive"]
            print(json.dumps([node.name, alive, node.counter("writes").value]), flush=True)

trio.run(main)
"""


FORK_SERVER = f"""
import os, signal, sys
import coterie.node.node
signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # Reap the children automatically.
while directory := sys.stdin.readline().strip():
    if child := os.fork():
        print(child, flush=True)
        continue
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.dup2(os.open(directory + "/in", os.O_RDONLY), 0)
    os.dup2(os.open(directory + "/out", os.O_WRONLY), 1)
    sys.argv[1:] = [sys.stdin.readline()]
    exec({PROGRAM!r})
    break
"""
"""A fork server. Its workers skip importing the package, which dominates their startup time."""


class Forked:
    """A child of the fork server, with the subset of `Popen` that `Worker` needs."""

    def __init__(self, forks, settings):
        with TemporaryDirectory() as directory:
            for name in ("in", "out"):
                os.mkfifo(f"{directory}/{name}")
            print(directory, file=forks.stdin, flush=True)
            self.pid = int(forks.stdout.readline())
            self.stdin, self.stdout = open(f"{directory}/in", "w"), open(f"{directory}/out")  # noqa: SIM115
        print(settings, file=self.stdin, flush=True)

    def kill(self):
        # After `wait`, the PID may belong to another process.
        if not self.stdout.closed:
            os.kill(self.pid, signal.SIGKILL)

    def wait(self):
        if not self.stdout.closed:
            # Once the process is gone, its locks and ports are free.
            until(self._is_gone)
            self.stdout.close()
            self.stdin.close()

    def _is_gone(self):
        try:
            os.kill(self.pid, 0)
        except ProcessLookupError:
            return True
        return False

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.wait()


class Worker:
    """A process that runs a node and reports its state on request."""

    def __init__(self, application, env=None, within=(), forks=None, **settings):
        settings = json.dumps({"application": application} | settings)
        if forks is not None and env is None:
            self._process = Forked(forks, settings)
            return
        self._process = subprocess.Popen(
            [*within, sys.executable, "-c", PROGRAM, settings],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=env,
        )  # fmt: skip

    def ask(self, command="read"):
        self._process.stdin.write(f"{command}\n")
        self._process.stdin.flush()
        return json.loads(self._process.stdout.readline())

    @property
    def name(self):
        return self.ask()[0]

    @property
    def alive(self):
        return self.ask()[1]

    @property
    def writes(self):
        return self.ask()[2]

    def kill(self):
        self._process.kill()
        self._process.wait()

    def close(self):
        with self._process:
            self._process.kill()


def clean_up(application):
    remove_runtime_directories(application)
    state = Path.home() / ".local/state/coterie" / directory_name(application)
    shutil.rmtree(state, ignore_errors=True)


def remove_runtime_directories(application):
    for directory in group_directories(application):
        shutil.rmtree(directory, ignore_errors=True)


def wait_for_full_membership(workers):
    """Wait until every worker sees all workers as alive."""
    until(lambda: all(len(worker.alive) == len(workers) for worker in workers), 90)
