"""Tells an exiting worker whether its container may be about to end.

A container ends with its main process, and the kernel then kills the agent, which has received no
signal. An exact limiter would forget how much of its quota is unused, and the other members would
see a crash. The last worker therefore makes the agent leave first, and waits for that.

The last worker of a reload must not do so. If another host is unreachable, the leave takes 25 s,
and the requests of the new workers would wait all that time. Nothing tells a worker why it exits,
so this module looks for signs of a successor. A needless leave costs time, but loses nothing.
"""

import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from coterie.node.threaded.termination import stopped_uvicorn_server

SIBLING_POLLS = 30
SIBLING_POLL_SECONDS = 0.1
"""Together, how long an exiting worker gives the younger workers to exit too."""

_IMPORTED_AT = time.time()


def is_in_main_command() -> bool:
    """Return whether this process belongs to the command that a container was started with.

    That command need not be process 1, which may be tini or a shell. It does have the session of
    process 1, except under dumb-init. `docker exec`, logins and systemd services have their own.
    """
    try:
        return os.getsid(0) == os.getsid(1) or Path("/proc/1/comm").read_bytes() == b"dumb-init\n"
    except OSError:
        return False


def may_end_container() -> bool:
    """Return whether the container may end once this worker has exited. This can take 3 s."""
    if not is_in_main_command() or _is_replaced_by_server():
        return False
    # A younger worker that stays is either a successor, or asks the same question when it exits.
    for _ in range(SIBLING_POLLS):
        if not _has_younger_sibling():
            return True
        time.sleep(SIBLING_POLL_SECONDS)
    return False


def _is_replaced_by_server() -> bool:
    """Return whether gunicorn or uvicorn starts a successor only after this worker's exit."""
    if (server := stopped_uvicorn_server()) is not None:
        is_worker = bool(server.config.workers > 1 or "gunicorn.arbiter" in sys.modules)
        is_recycled = is_worker and not getattr(server, "_captured_signals", ())
        return is_recycled or (server.config.should_reload and _has_edited_source())
    worker: Any = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    is_recycled = getattr(worker, "nr", 0) >= getattr(worker, "max_requests", 1)
    return is_recycled or (getattr(worker, "reloader", None) is not None and _has_edited_source())


def _has_edited_source() -> bool:
    for module in list(sys.modules.values()):
        with suppress(OSError, KeyError, TypeError):
            if os.path.getmtime(vars(module)["__file__"]) > _IMPORTED_AT:
                return True
    return False


def _has_younger_sibling() -> bool:
    parent = os.getppid()
    try:
        # The kernel lists the oldest child first.
        children = Path(f"/proc/{parent}/task/{parent}/children").read_bytes().split()
        return any(map(_is_running_here, children[children.index(b"%d" % os.getpid()) + 1 :]))
    except OSError, ValueError:
        return False


def _is_running_here(pid: bytes) -> bool:
    """Return whether `pid` runs in this session. The agent, which an init adopts, has its own."""
    try:
        state = Path(f"/proc/{int(pid)}/stat").read_bytes().rpartition(b") ")[2][:1]
        return state != b"Z" and os.getsid(int(pid)) == os.getsid(0)
    except OSError:
        return False
