"""The life of an agent process: its start, its replacement and its exit.

The *agent* is a background process that runs one node for all *workers* on a host, which are the
application's own processes, such as those of gunicorn. A worker starts the agent if none is
running, and sends it requests over a Unix socket. The agent's socket and lock files are in runtime
directories, where a cleanup job may delete them.

The agent's life follows that of its workers, not its signals. systemd sends SIGTERM to all
processes of a service at once, and the workers still need the agent to finish their requests.

A *fingerprint* is a hash of a process's settings and version of coterie. Each worker sends the
agent a `Launch` record, which describes how to start an agent with the worker's fingerprint.

An agent is replaced once none of its workers has the agent's own fingerprint. The two agents
cannot overlap and replicate, because they may have different secrets, or need the same port. The
old agent therefore holds the requests, stops its node and starts its successor. If the two do not
share a data directory, the successor also gets a snapshot. If the successor fails to start, the old
agent restarts its own node, so a mistake in the new settings loses nothing.
"""

from __future__ import annotations

import errno
import logging
import os
import pickle
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Any, BinaryIO

from coterie.adapters.host_agent import files
from coterie.adapters.host_agent.client import connect_to_agent
from coterie.adapters.host_agent.launch import REPORT_PREFIX, Launch
from coterie.adapters.host_agent.protocol import encode_error, monotonic
from coterie.adapters.host_agent.server import CHECK_INTERVAL_SECONDS, Server, WarningQueue
from coterie.adapters.shared_node import use
from coterie.node import BlockingNode, Config, NodeError, StartError, internal_api
from coterie.node.local_group.runtime_dirs import directory_name
from coterie.node.logs.events import log_event
from coterie.node.storage.file_owners import ROOT, describe_user
from coterie.node.unix import resource

log = logging.getLogger("coterie")

LINGER_SECONDS = 20.0
"""How long the agent runs without a worker, which bridges a reload or a quick restart."""

ROOT_LINGER_SECONDS = 3.0
"""The same time for an agent of root in another user's `data_dir`, which blocks that user."""

ROOT_WAIT_SECONDS = 15.0
"""How long a start waits for such an agent to exit, as after `sudo manage.py migrate`."""

TERMINATION_GRACE_SECONDS = 40.0
"""How long the workers may outlive a SIGTERM to the agent, before a new agent takes them over.
gunicorn gives its workers 30 seconds.
"""

REPLACEMENT_RETRY_SECONDS = 60.0
"""The minimum interval between attempts to start a successor that has failed to start."""

MAX_PAUSED_FRACTION = 0.05
"""Maximum fraction of the time for which these attempts may hold the requests."""

DELETED_FILES_SECONDS = 5.0
"""How long running processes need to recreate their deleted files, and to find each other."""


def main(fields: Sequence[Any], is_successor: bool, snapshot_descriptor: int | None = None) -> None:
    """Run an agent with the `Launch` record `fields`, and report its start on standard output.

    `is_successor` is true if the process was started by the agent that it replaces, and not by a
    worker. `snapshot_descriptor` is an open file with the data of that agent, if it sends any.
    """
    # The parent exits, so that the worker need not reap the agent.
    if os.fork():
        os._exit(0)
    try:
        agent = Agent(Launch(*fields[: len(Launch._fields)]))
        _prepare_process(agent)
        if snapshot_descriptor is None:
            has_started = agent.start(None, is_successor=is_successor)
        else:
            with open(snapshot_descriptor, "rb") as snapshot:
                has_started = agent.start(snapshot, is_successor=is_successor)
    except Exception as error:  # noqa: BLE001  # raised in the worker
        _report(encode_error(error))
        sys.exit(1)
    _report(has_started)
    if has_started:
        agent.run()


def _prepare_process(agent: Agent) -> None:
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, agent.on_termination)
    # These signals make a server reload, and may be sent to all of its processes.
    for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, lambda *_: None)
    # The program that calls `main` (`launch.BOOTSTRAP`) has blocked all signals until now.
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    with suppress(ValueError, OSError):
        _, maximum = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (maximum, maximum))


def _report(outcome: object) -> None:
    """Send `outcome` to the process that started the agent, and close the pipes to that process."""
    with suppress(OSError):
        os.write(1, REPORT_PREFIX + pickle.dumps(outcome, protocol=5))
    with open(os.devnull, "r+b") as null:
        for descriptor in range(3):
            os.dup2(null.fileno(), descriptor)


class Agent:
    """Runs a node and a server for as long as workers need them."""

    _node: BlockingNode
    _server: Server

    def __init__(self, launch: Launch) -> None:
        self._launch = launch
        config: Config = pickle.loads(launch.pickled_config)  # noqa: S301
        # The first worker may be a management command that runs as an *observer*, a member that
        # uses no data directory and takes no work. The agent must be a full member regardless.
        # `handover` makes a leaving node wait for another member to take its data. The agent would
        # then hold all requests while it waits for a successor that cannot start yet.
        self._config = replace(config, observer=False, handover=0)
        self._application = str(config.application)
        self._worker_locks = files.WorkerLocks(self._application)
        self._exclusion = ExitStack()
        """Releases the locks that keep other agents from starting."""
        self._terminated_at: float | None = None
        """When a signal asked the agent to exit, or None."""
        self._retry_at: dict[str, float] = {}
        """When to try again with each fingerprint whose agent has failed to start."""
        self._warnings = WarningQueue()
        log.addHandler(self._warnings)

    def on_termination(self, *_: object) -> None:
        """Exit as soon as the workers have exited."""
        self._terminated_at = self._terminated_at or monotonic()

    # Starting.

    def start(self, snapshot: BinaryIO | None, *, is_successor: bool = False) -> bool:
        """Start the server and the node, and merge `snapshot`. Return False if an agent runs.

        The server listens at once, but *holds* the requests until `resume`: it neither applies nor
        rejects them.
        """
        lock = files.MirroredLock(self._application, files.AGENT_LOCK)
        self._exclusion.callback(lock.release)
        if not self._claim_abstract_name() or not lock.acquire():
            self._exclusion.close()
            return False
        self._node = BlockingNode(self._config)
        self._server = Server(self._node, self._launch.fingerprint, lock, self._warnings)
        try:
            self._start_node(snapshot)
        except Exception as error:
            # The waiting workers normally receive the error. If a successor fails, they reconnect
            # instead, because the predecessor resumes and serves them.
            self._stop(None if is_successor else error)
            raise
        self._server.resume()
        return True

    def _claim_abstract_name(self) -> bool:
        """Try to bind a name in Linux's abstract namespace. Return False if another agent runs.

        The lock file alone would miss an agent whose files have just been deleted, whereas this
        name cannot be deleted. Any user can take it, though, so a name that is in use only makes
        this process wait for the other agent to recreate its socket.
        """
        name = f"\0coterie-{os.geteuid()}-{directory_name(self._application)}"
        marker = self._exclusion.enter_context(socket.socket(socket.AF_UNIX))
        deadline = monotonic() + DELETED_FILES_SECONDS
        while monotonic() < deadline:
            try:
                marker.bind(name)
                return True
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    return True
            if connect_to_agent(self._application) is not None:
                return False
            time.sleep(0.1)
        return True

    def _start_node(self, snapshot: BinaryIO | None) -> None:
        config, node = self._config, self._node
        # The agent runs no application code, so `node.owner` must never assign work to it.
        internal_api.own_no_keys(node)
        _start_after_root(node)
        # The workers' operations run on the node that is passed to `use`.
        use(node)
        if snapshot is not None:
            internal_api.load_snapshot(node, snapshot)
        # `attach` serves the node's HTTP API. A failed import is an error only if the settings ask
        # for an HTTP listener.
        try:
            from coterie.agent import attach
        except ImportError:
            if config.http is None and config.health is None:
                return
            raise
        attach(node, http=config.http, health=config.health, http_tokens=config.http_tokens)

    # Running.

    def run(self) -> None:
        """Serve the workers until they are gone, the node fails, or a successor has started."""
        # These are the last times at which the agent had a worker, and at which no other agent had
        # taken over its files.
        needed_at = in_charge_at = monotonic()
        linger = _linger_seconds(self._launch.data_dir)
        while self._node.phase == "running":
            now = monotonic()
            # Both sets hold fingerprints. `announced` is from the `Launch` records received, and
            # `workers` is from the running workers, which hold a file lock or a connection. A
            # worker locks its file before it sends its record. Reading the records first thus
            # ensures that only the records of exited workers are deleted.
            announced = {*self._server.launches}
            workers = self._worker_locks.fingerprints() | self._server.fingerprints()
            for fingerprint in announced - workers:
                del self._server.launches[fingerprint]
            if workers:
                needed_at = now
            elif self._terminated_at is not None or now > needed_at + linger:
                break
            # If the agent's files were deleted, another agent may have started. Give the two nodes
            # time to find each other, and then leave.
            if not self._server.is_displaced:
                in_charge_at = now
            elif now > in_charge_at + DELETED_FILES_SECONDS:
                break
            successor = self._choose_successor(workers, now)
            if successor is not None and self._hand_over(successor):
                return
            # This agent stays for now, so it also serves the workers with other fingerprints.
            self._server.admit(announced & workers)
            time.sleep(CHECK_INTERVAL_SECONDS)
        self._server.pause()
        self._stop()

    def _choose_successor(self, workers: set[str], now: float) -> Launch | None:
        """Return the agent to start for the fingerprints `workers`, or None to keep this agent.

        If no worker has this agent's fingerprint, the newest fingerprint of a running worker wins.
        A fingerprint whose agent has recently failed to start is skipped.
        """
        if self._terminated_at is not None:
            if now < self._terminated_at + TERMINATION_GRACE_SECONDS:
                return None
            # The signal was meant for this process alone, so an identical agent takes over.
            self._terminated_at = None
            return self._launch
        if self._launch.fingerprint in workers:
            return None
        latest_first = reversed([*self._server.launches.values()])
        due = (each for each in latest_first if now >= self._retry_at.get(each.fingerprint, 0))
        return next((each for each in due if each.fingerprint in workers), None)

    # Stopping.

    def _hand_over(self, successor: Launch) -> bool:
        """Replace this agent with `successor`. Return False if this agent keeps running."""
        with ExitStack() as stack:
            # The lock keeps the workers from starting an agent that lacks the snapshot.
            start_lock = files.MirroredLock(self._application, files.START_LOCK)
            stack.callback(start_lock.release)
            if not start_lock.acquire():
                return False
            paused_at = monotonic()
            self._server.pause()
            snapshot = None
            try:
                if successor.data_dir is None or successor.data_dir != self._launch.data_dir:
                    snapshot = stack.enter_context(_anonymous_file())
                    internal_api.save_snapshot(self._node, snapshot)
            except Exception as error:  # noqa: BLE001  # an exit would lose the data
                self._postpone(successor, error, paused_at)
                self._server.resume()
                return False
            self._stop()
            try:
                successor.run(snapshot, is_successor=True)
            except Exception as error:  # noqa: BLE001  # the successor may report any error
                self._postpone(successor, error, paused_at)
                # A node with a data directory reloads its data from there. `start` returns False if
                # another agent has started in the meantime, and this agent then exits.
                has_resumed = self.start(snapshot if self._launch.data_dir is None else None)
                return not has_resumed
            return True

    def _postpone(self, successor: Launch, error: Exception, paused_at: float) -> None:
        delay = max(REPLACEMENT_RETRY_SECONDS, (monotonic() - paused_at) / MAX_PAUSED_FRACTION)
        self._retry_at[successor.fingerprint] = monotonic() + delay
        log.error(
            "cannot replace the agent, so its previous settings and version stay in effect: %s",
            error,
            extra=log_event("host_agent.not_replaced", "reason"),
        )

    def _stop(self, start_error: Exception | None = None) -> None:
        """Leave the cluster while the paused server holds the requests, and then close the server.

        The workers send their held requests to the next agent. If `start_error` is given, the
        workers with this agent's fingerprint raise that error instead.
        """
        # A node that has failed has logged its error.
        with suppress(NodeError):
            self._node.close()
        self._server.close(start_error)
        self._exclusion.close()


def _linger_seconds(data_dir: str | None) -> float:
    with suppress(OSError):
        if data_dir is not None and os.geteuid() == ROOT and os.stat(data_dir).st_uid != ROOT:
            return ROOT_LINGER_SECONDS
    return LINGER_SECONDS


def _start_after_root(node: BlockingNode) -> None:
    """Start `node`, and retry for a while if a process of root is using its data directory."""
    deadline = monotonic() + ROOT_WAIT_SECONDS
    while True:
        try:
            node.start()
            return
        except StartError as error:
            if f"in use by {describe_user(ROOT)}" not in error.what or monotonic() > deadline:
                raise
        time.sleep(CHECK_INTERVAL_SECONDS)


def _anonymous_file() -> BinaryIO:
    """Return a file without a name. It is in memory if possible, because it is not encrypted."""
    if hasattr(os, "memfd_create"):
        return open(os.memfd_create("coterie snapshot"), "w+b")
    return tempfile.TemporaryFile()
