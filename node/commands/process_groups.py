"""Signals the process group of a command, which includes all processes that the command started."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from contextlib import suppress

POLL_INTERVAL_SECONDS = 0.02


def has_process_groups() -> bool:
    """Return whether the platform can signal a process group. Windows cannot."""
    return hasattr(os, "killpg")


def signal_group(group: int, signum: int) -> bool:
    """Send `signum` to a process group, and return whether the group has any processes."""
    try:
        os.killpg(group, signum)
    except (ProcessLookupError, PermissionError):
        # Processes of another user cannot be signaled, so do not wait for them.
        return False
    return True


def poll_group(group: int) -> bool:
    """Reap an exited process of `group`, if any, and return whether processes remain."""
    # As PID 1 in a container, this process inherits orphans, whose zombies keep the group alive.
    with suppress(ChildProcessError):
        os.waitpid(-group, os.WNOHANG)
    return signal_group(group, 0)


def terminate_group(process: subprocess.Popen[bytes], kill_after: float) -> None:
    """Send SIGTERM to the group of `process`, then SIGKILL after `kill_after` seconds.

    Without process groups, terminate only `process`. On Windows, that kills it immediately.
    """
    if not has_process_groups():
        process.terminate()
        process.wait()
        return
    for signum in (signal.SIGTERM, signal.SIGKILL):
        if process.poll() is not None and not poll_group(process.pid):
            return
        signal_group(process.pid, signum)
        deadline = time.monotonic() + kill_after
        while (process.poll() is None or poll_group(process.pid)) and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_SECONDS)
