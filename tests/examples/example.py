"""Runs the processes of an example, using the commands in its docstring."""

import ast
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from tests.waiting import until

EXAMPLES = Path(__file__).parent.parent.parent / "examples"
WAIT_TIMEOUT_SECONDS = 60.0


class Example:
    """A copy of an example with a unique application name, which isolates it from other
    processes.
    """

    def __init__(self, name, observer, directory):
        self.observer = observer
        self._directory = directory
        self._started = []
        self.file = directory / "examples" / f"{name}.py"
        self.file.parent.mkdir()
        shutil.copy(EXAMPLES / "run_once.py", self.file.parent)
        source = (EXAMPLES / self.file.name).read_text("utf-8")
        self._lines = [line.strip() for line in ast.get_docstring(ast.parse(source)).splitlines()]
        application = f'Config.local("{observer.config.application}"'
        source, times = re.subn(r'Config\.local\("[a-z-]+"', application, source)
        assert times == 1
        self.file.write_text(source, "utf-8")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self._started:
            with process, suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

    def start(self, program, *extra_args, port=9001):
        """Run the docstring command that starts with `program`, with extra arguments appended."""
        (line,) = [line for line in self._lines if line.startswith(program)]
        command = [*shlex.split(line.replace("9001", str(port))), *extra_args]
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        overrides = {"HOME": str(self._directory), "TMPDIR": str(self._directory), "PATH": path}
        with (self._directory / "log").open("a") as log:
            process = subprocess.Popen(
                command, cwd=self._directory, env=os.environ | overrides,
                stdout=log, stderr=log, start_new_session=True,
            )  # fmt: skip
        self._started.append(process)
        return process

    @property
    def log(self):
        return (self._directory / "log").read_text("utf-8")

    def _others(self):
        return [each for each in self.observer.members() if each.name != self.observer.name]

    @property
    def alive(self):
        """The addresses of the live members. Each process has a different address."""
        return {member.address for member in self._others() if member.state == "alive"}

    def wait_for_members(self, number):
        """Wait until exactly `number` processes are live members."""
        until(lambda: len(self.alive) == number, WAIT_TIMEOUT_SECONDS)

    @contextmanager
    def replacing(self, number=1):
        """After the block, wait until `number` members have been replaced and none is missing."""
        before = self.alive

        def is_replaced():
            # Both counts must come from the same snapshot of the member table.
            alive = self.alive
            return len(alive - before) == len(before - alive) == number

        yield
        until(is_replaced, WAIT_TIMEOUT_SECONDS)

    def wait_for_count(self, name, number):
        """Wait until the counter `name` reaches `number`, and assert that it did not overshoot."""
        counter = self.observer.counter(name)
        until(lambda: counter.value >= number, WAIT_TIMEOUT_SECONDS)
        assert counter.value == number

    def stop(self, *processes, by=signal.SIGTERM, status=0):
        """Stop `processes` gracefully, and assert that all of the example's members have left."""
        for process in processes:
            # A terminal sends SIGINT to the whole process group.
            if by == signal.SIGINT:
                os.killpg(process.pid, by)
            else:
                process.send_signal(by)
        for process in processes:
            assert process.wait(WAIT_TIMEOUT_SECONDS) == status, self.log
        # A member waits only briefly for acks, so it can exit before a busy observer has read its
        # announcement. Without an announcement, the member would stay listed as failed.
        with suppress(pytest.fail.Exception):
            until(lambda: all(member.state == "left" for member in self._others()))
        states = {member.name: member.state for member in self._others()}
        assert {*states.values()} == {"left"}, f"{states}\n{self.log}"


def children(process):
    """Return the process IDs of a server's workers."""
    commands = {}
    for child in psutil.Process(process.pid).children():
        # A worker may exit during the scan.
        with suppress(psutil.NoSuchProcess):
            commands[child.pid] = " ".join(child.cmdline())
    return [pid for pid, command in commands.items() if "resource_tracker" not in command]
