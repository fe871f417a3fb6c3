"""Processes of one application, as tests of `Config.local` start them."""

import json
import os
import shutil
import signal
import subprocess
import sys
from tempfile import TemporaryDirectory

from coterie.node.local_group.runtime_dirs import group_folders
from tests.node.waiting import until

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


FORKS = f"""
import os, signal, sys
import coterie.node.node
signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # so that none waits for its parent when it has ended
while place := sys.stdin.readline().strip():
    if child := os.fork():
        print(child, flush=True)
        continue
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    os.dup2(os.open(place + "/in", os.O_RDONLY), 0)
    os.dup2(os.open(place + "/out", os.O_WRONLY), 1)
    sys.argv[1:] = [sys.stdin.readline()]
    exec({PROGRAM!r})
    break
"""
"""Starts workers that need not import the package, which is most of the work of a start."""


class Forked:
    """A process of `FORKS`, with as much of `Popen` as a worker needs."""

    def __init__(self, forks, settings):
        with TemporaryDirectory() as place:
            for name in ("in", "out"):
                os.mkfifo(f"{place}/{name}")
            print(place, file=forks.stdin, flush=True)
            self.pid = int(forks.stdout.readline())
            self.stdin, self.stdout = open(f"{place}/in", "w"), open(f"{place}/out")  # noqa: SIM115
        print(settings, file=self.stdin, flush=True)

    def kill(self):
        if not self.stdout.closed:  # else another process may have its number
            os.kill(self.pid, signal.SIGKILL)

    def wait(self):
        if not self.stdout.closed:
            until(self._is_gone)  # its locks and ports are free then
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
    """A process with a node, which answers questions about it."""

    def __init__(self, application, env=None, within=(), forks=None, **settings):
        settings = json.dumps({"application": application} | settings)
        if forks is not None and env is None:
            self._process = Forked(forks, settings)
            return
        self._process = subprocess.Popen(
            [*within, sys.executable, "-c", PROGRAM, settings],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=env,
        )  # fmt: skip

    def ask(self, question="read"):
        self._process.stdin.write(f"{question}\n")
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
    for folder in group_folders(application):
        shutil.rmtree(folder, ignore_errors=True)


def meet(workers):
    """Return when each sees all."""
    until(lambda: all(len(worker.alive) == len(workers) for worker in workers), 90)
