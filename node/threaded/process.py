"""The process around a hosted node: how it ends, and servers that leave no room for a thread.

A program that ends in an ordinary way leaves the cluster, also when it forgot to close its node.
The wait for that is bounded, so a forgotten node never keeps a program from ending.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
from functools import wraps
from typing import Any
from weakref import WeakSet

from coterie.node import node_lock  # noqa: F401  # its fork handlers must be registered first
from coterie.node.config import Config, HostName, place_of
from coterie.node.errors import NodeError, StartError
from coterie.node.network.addresses import is_this_machine, split_join
from coterie.node.private_apis import forget_idle_worker_threads
from coterie.node.real_clock import monotonic
from coterie.node.threaded.log_thread import log_thread

EXIT_PATIENCE = 10.0
"""Seconds that the end of a program waits for its nodes to leave, beside their `handover`:
longer than a leave takes."""


LAST_LINES = 1.0
"""Seconds that the end of a program waits for the last lines of its nodes to be logged."""


_running: WeakSet[Any] = WeakSet()
"""The hosts of nodes that have to leave before the process ends."""


def refuse_second(host: Any) -> None:
    """`StartError` where this process runs a node already that the new one would be taken for, or
    whose files it needs. Mostly a notebook runs a cell again, or a server a module.
    """
    for other in list(_running):
        if other is not host and other._runs and (why := _same_place(host.config, other)):
            raise StartError(
                f"this process runs the node {other.name!r} already",
                why=why,
                remedy="node.close() on that one first",
            )


def _same_place(config: Config, other: Any) -> str:
    """What the node of these settings would share with another one of this process, if anything."""
    first = other.config
    places = {each.data_dir and place_of(each.data_dir).resolve() for each in (config, first)}
    has_part = config.application is not None and first.application is not None
    if config.data_dir is not None and len(places) == 1 and not has_part:
        return f"it has the same data directory, {str(first.data_dir)!r}"
    if config.bind == first.bind and any(address.port for address in config.bind_addresses):
        return f"it has the same port, {config.bind}"
    is_given = not isinstance(config.name, HostName)
    has_name = is_given and config.name == other.name and other.phase in ("new", "running")
    return "a cluster has one member of a name" if has_name and _same_cluster(config, other) else ""


def _same_cluster(config: Config, other: Any) -> bool:
    """Whether a node of these settings will meet another one of this process."""
    first = other.config
    mine, theirs = ((each.application, each.cluster, each.secret_bytes) for each in (config, first))
    if mine != theirs:
        return False
    if config.application is not None or config.cluster is not None:
        return True
    met = {*map(_called, first.join)}
    if other.phase == "running":
        met.update((member.address.host, member.address.port) for member in other.members())
    return not met.isdisjoint(map(_called, config.join))


def _called(join: str) -> tuple[str, int]:
    """An address to join, with one name for this machine."""
    host, port = split_join(join)
    return ("127.0.0.1" if is_this_machine(host) else host), port


def expect_end(node: object) -> None:
    """Let a node leave when this process ends."""
    _running.add(node)
    # Workers of these packages end without the usual steps of Python, but with steps of their own.
    for package in ("multiprocessing", "billiard"):
        process, util = (sys.modules.get(f"{package}.{name}") for name in ("process", "util"))
        if process is not None and util is not None and process.current_process()._parent_pid:
            util.Finalize(None, leave_all, exitpriority=10)
    if uvicorn := sys.modules.get("uvicorn.server"):
        leave_after_shutdown(uvicorn.Server)
    if celery := sys.modules.get("celery.signals"):  # its pool skips even those, and sends this
        celery.worker_process_shutdown.connect(leave_all, weak=False)


def leave_after_shutdown(server: Any) -> None:
    """Let all nodes leave when a server of uvicorn has answered its last request, and its lifespan
    is over. It ends the process by the same SIGTERM that it got, and so without a step of Python.
    """
    shutdown = server.shutdown
    if hasattr(shutdown, "__wrapped__"):
        return

    @wraps(shutdown)
    async def shut_down(self: Any, *args: Any, **named: Any) -> None:
        try:
            await shutdown(self, *args, **named)
        finally:
            if signal.SIGTERM in getattr(self, "_captured_signals", ()):  # else the program goes on
                import asyncio  # the server has it; other programs would wait for it

                await asyncio.to_thread(leave_all)

    server.shutdown = shut_down


def leave_all(**_: object) -> None:
    """Let all nodes of this process leave at the same time, and wait for them."""
    nodes = list(_running)
    end = monotonic() + EXIT_PATIENCE
    for node in nodes:
        node.stop()
    for node in nodes:
        node.wait_for_end(max(0.0, end - monotonic()))
    log_thread.flush(LAST_LINES)


def after_fork() -> None:
    """This is a forked child: the nodes stay with its parent."""
    nodes = list(_running)
    _running.clear()
    forget_idle_worker_threads()
    for node in nodes:
        node.in_forked_child()


atexit.register(leave_all)
os.register_at_fork(after_in_child=after_fork)


def refuse_green_threads() -> None:
    """`NodeError` where gevent or eventlet has replaced threads: the node's thread would never get
    to run.
    """
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    patched = (gevent is not None and gevent.is_module_patched("threading") and "gevent") or (
        eventlet is not None and eventlet.is_monkey_patched("thread") and "eventlet"
    )
    if patched:
        raise NodeError(
            f"a node cannot run in a process that {patched} has patched",
            why="it needs a thread of its own",
            remedy="workers with threads, or `coterie agent` and its HTTP API",
        )


def refuse_uwsgi_without_threads() -> None:
    """`NodeError` where uWSGI was not told to let threads run, or would lose the node in a fork: it
    does not call Python's hooks by itself.
    """
    uwsgi = sys.modules.get("uwsgi")  # a module that only its processes have
    if uwsgi is None:
        return
    if uwsgi.cores < 2 and "enable-threads" not in uwsgi.opt:
        raise NodeError("uWSGI runs no threads, and a node needs one", remedy="--enable-threads")
    forks = uwsgi.masterpid() or uwsgi.numproc > 1
    if forks and not uwsgi.worker_id() and "py-call-osafterfork" not in uwsgi.opt:
        raise NodeError(
            "the node would stay in this process, and uWSGI forks its workers from it",
            remedy="--lazy-apps",
        )
