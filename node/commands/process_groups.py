"""Terminates the process group of a command, which has all processes that the command started."""

import subprocess
import time

from coterie.node.platform import ProcessGroup

POLL_INTERVAL_SECONDS = 0.02


def terminate_group(
    process: subprocess.Popen[bytes], group: ProcessGroup, kill_after: float
) -> None:
    """Ask `process` and the rest of its `group` to exit, and kill them after `kill_after` s."""
    for stop in (group.terminate, group.kill):
        if process.poll() is not None and not group.poll():
            return
        stop()
        deadline = time.monotonic() + kill_after
        while (process.poll() is None or group.poll()) and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_SECONDS)
