"""Runs coterie in child processes, and sends them the events of a console."""

import ctypes
import re
import subprocess
import sys
from contextlib import contextmanager
from typing import NamedTuple

CTRL_C = 0
CTRL_BREAK = 1
CTRL_CLOSE = 2

COTERIE = (sys.executable, "-m", "coterie")


class Agent(NamedTuple):
    process: subprocess.Popen
    gossip: str
    url: str


def send_event(process, event):
    """Deliver `event` in a new thread of `process`, as a console does. Return that thread."""
    kernel32 = ctypes.WinDLL("kernel32")
    kernel32.CreateRemoteThread.restype = ctypes.c_void_p
    routine = ctypes.cast(ctypes.WinDLL("kernelbase").CtrlRoutine, ctypes.c_void_p)
    handle = ctypes.c_void_p(int(process._handle))
    thread = kernel32.CreateRemoteThread(
        handle, None, None, routine, ctypes.c_void_p(event), 0, None
    )
    assert thread
    return ctypes.c_void_p(thread)


def close_console(process):
    """Deliver the close event, and kill `process` when its handler returns or after 5 s."""
    ctypes.windll.kernel32.WaitForSingleObject(send_event(process, CTRL_CLOSE), 5000)
    process.kill()
    process.wait()


@contextmanager
def running(*argv, **options):
    """Start a process with piped output, and kill it at the end of the block."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(argv, encoding="utf-8", **pipes | options) as process:
        try:
            yield process
        finally:
            process.kill()


def read_until(process, pattern):
    """Return the match of `pattern` in the next line of output that has one."""
    lines = []
    for line in process.stdout:
        if match := re.search(pattern, line):
            return match
        lines.append(line)
    raise AssertionError(f"the output ended without {pattern!r}: {lines}")


@contextmanager
def running_agent(*options):
    addresses = ("--bind", "127.0.0.1:0", "--http", "127.0.0.1:0")
    with running(*COTERIE, "agent", "--data-dir", ":memory:", *addresses, *options) as process:
        ready = read_until(process, r"ready: name=\S+ gossip=(\S+) http=(\S+)")
        yield Agent(process, ready[1], ready[2])
