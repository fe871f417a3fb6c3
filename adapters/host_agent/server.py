"""Serves the workers' operations in the agent, with one thread for each connection.

The operations are the same blocking functions that a worker with an embedded node calls.

A connection begins with the worker's `Launch` record, which describes how to start an agent for it.
The record's *fingerprint* is a hash of the worker's settings and version. If that differs from the
agent's, the server *holds* the request: it neither applies nor rejects it until the agent's main
loop has either admitted the fingerprint, or closed the server in favor of a new agent. All requests
are held while the node starts or stops.
"""

from __future__ import annotations

import logging
import select
import socket
import time
from collections import deque
from contextlib import suppress
from pathlib import Path
from threading import Lock, Thread
from typing import Any, NamedTuple

from coterie.adapters.host_agent import files
from coterie.adapters.host_agent.launch import Launch
from coterie.adapters.host_agent.protocol import Channel, Status, encode, encode_error, monotonic
from coterie.adapters.operations import OPERATIONS
from coterie.node import BlockingNode
from coterie.node.errors import DiskError, NodeError, StartError
from coterie.node.logs.events import event_of, log_event

log = logging.getLogger("coterie")

CHECK_INTERVAL_SECONDS = 0.5
"""The interval between checks of the agent's files, and between signs of life for a slow call."""

MAX_CALL_SECONDS = 60.0
"""How long a call gets signs of life. Afterward the worker times out, in case the node hangs."""

DRAIN_TIMEOUT_SECONDS = 20.0
"""Maximum time to wait for running operations, which may be waiting for a starting node."""

HELD_REQUEST_POLL_SECONDS = 0.02

MAX_QUEUED_WARNINGS = 100


class WarningQueue(logging.Handler):
    """Keeps the agent's warnings until a response carries them to the log of a worker."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._warnings: deque[tuple[Any, ...]] = deque(maxlen=MAX_QUEUED_WARNINGS)

    def emit(self, record: logging.LogRecord) -> None:
        """Queue the level, the text, the event name and the fields of `record`."""
        self._warnings.append((record.levelno, self.format(record), *event_of(record)))

    def take(self) -> list[tuple[Any, ...]]:
        """Remove and return the queued warnings. Any thread may call this."""
        taken = []
        while self._warnings:
            with suppress(IndexError):
                taken.append(self._warnings.popleft())
        return taken


class Listener(NamedTuple):
    """A listening socket, and the identity of its file."""

    sock: socket.socket
    identity: object


class Connection(Channel):
    """The agent's end of a worker's connection."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__(sock)
        self.fingerprint: str | None = None
        self.waiting_since: float | None = None
        """When the request arrived that has no final response yet, or None."""
        self.executing = Lock()
        """Held from the decision to apply a request until the response has been sent."""
        self._sending = Lock()

    def respond(self, response: bytes) -> None:
        """Send the final response to the current request."""
        with self._sending:
            self.waiting_since = None
            self.sock.sendall(response)

    def notify(self, message: bytes) -> None:
        """Send `message` from another thread, unless a worker that does not read would block it."""
        if self._sending.acquire(blocking=False):
            with suppress(OSError):
                self.sock.send(message, socket.MSG_DONTWAIT)
            self._sending.release()

    def is_abandoned(self) -> bool:
        """Return whether the worker has closed the connection."""
        try:
            return not self.sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False


class Server:
    """Accepts connections at once, but holds their requests until `resume` is called.

    Args:
        node: The agent's node. After it has failed, the requests are held for the next agent.
        fingerprint: The fingerprint of the agent's version and settings.
        lock: The agent's lock, which the server renews together with the sockets.
        warnings: The source of the warnings for the workers.

    Raises:
        StartError: No socket can be created.
    """

    def __init__(
        self, node: BlockingNode, fingerprint: str, lock: files.MirroredLock, warnings: WarningQueue
    ) -> None:
        self._node = node
        self._application = str(node.config.application)
        self._fingerprint = fingerprint
        self._lock = lock
        self._warnings = warnings
        self._listeners: dict[Path, Listener] = {}
        self._connections: set[Connection] = set()
        self._admitted = {fingerprint}
        """The fingerprints whose requests are applied."""
        self._is_paused = True
        self._is_closed = False
        self.launches: dict[str, Launch] = {}
        """The launch record for each fingerprint of a worker, in order of first contact."""
        self.is_displaced = False
        """Whether the agent's files were deleted, and another agent has taken their place."""
        self._listen()
        self._wakeup, self._woken = socket.socketpair()
        self._acceptor = Thread(target=self._accept_connections, daemon=True)
        self._acceptor.start()

    def fingerprints(self) -> set[str]:
        """Return the fingerprints of the connected workers."""
        return {each.fingerprint for each in self._connections.copy() if each.fingerprint}

    def admit(self, fingerprints: set[str]) -> None:
        """Serve the workers with `fingerprints`, because the agent cannot be replaced for them yet.

        Serving every worker at once would be wrong: a short command with another `data_dir` could
        write to this agent's directory, and exit before the agent was replaced.
        """
        if fingerprints - self._admitted:
            log.warning(
                "a worker has other settings or another version of coterie than the running agent;"
                " the agent will be replaced when the workers with its own settings have exited",
                extra=log_event("host_agent.outdated"),
            )
        self._admitted = {self._fingerprint, *fingerprints}

    def resume(self) -> None:
        """Start applying requests."""
        self._is_paused = False

    def pause(self) -> None:
        """Hold further requests, and wait for the running operations."""
        self._is_paused = True
        deadline = monotonic() + DRAIN_TIMEOUT_SECONDS
        for connection in self._connections.copy():
            if connection.executing.acquire(timeout=max(0, deadline - monotonic())):
                connection.executing.release()

    def close(self, start_error: BaseException | None = None) -> None:
        """Remove the sockets of a paused server, and send its workers to the next agent.

        The workers with the agent's settings receive `start_error` instead, if there is one.
        """
        self._is_closed = True
        self._wakeup.close()
        self._acceptor.join()
        self._woken.close()
        for path, listener in self._listeners.items():
            if files.identity_of(path) == listener.identity:
                path.unlink(missing_ok=True)
            listener.sock.close()
        # Each worker gets the last warnings, because any of them may never make another call.
        warnings = self._warnings.take()
        for connection in self._connections.copy():
            if start_error is not None and connection.fingerprint == self._fingerprint:
                connection.notify(encode((Status.ERROR, encode_error(start_error), warnings)))
            elif not connection.executing.locked():
                connection.notify(encode((Status.CLOSING, None, warnings)))
            with suppress(OSError):
                connection.sock.shutdown(socket.SHUT_RDWR)

    # The listening sockets.

    def _listen(self) -> None:
        """Create the sockets that are missing."""
        for path, listener in list(self._listeners.items()):
            if files.identity_of(path) != listener.identity:
                self._listeners.pop(path).sock.close()
        problems = []
        for path in files.paths_of(self._application, files.SOCKET):
            try:
                self._listeners[path] = self._listeners.get(path) or _bind(path)
            except OSError as error:
                problems.append(f"{path}: {error}")
        if not self._listeners:
            raise StartError(
                "cannot create the socket of the host agent",
                why="; ".join(problems),
                remedy="set XDG_RUNTIME_DIR to a short path that only this user can write to",
            )

    def _accept_connections(self) -> None:
        check_at = monotonic()
        while not self._is_closed:
            sockets = {each.sock.fileno(): each.sock for each in self._listeners.values()}
            poller = select.poll()
            for descriptor in (*sockets, self._woken.fileno()):
                poller.register(descriptor, select.POLLIN)
            for descriptor, _ in poller.poll(CHECK_INTERVAL_SECONDS * 1000):
                if descriptor in sockets:
                    self._accept(sockets[descriptor])
            if (now := monotonic()) >= check_at:
                check_at = now + CHECK_INTERVAL_SECONDS
                self._send_signs_of_life(now)
                # The next check tries again.
                with suppress(StartError, OSError):
                    self._restore_files()

    def _accept(self, listener: socket.socket) -> None:
        try:
            sock, _ = listener.accept()
            sock.settimeout(None)
            Thread(target=self._serve, args=(Connection(sock),), daemon=True).start()
        except (OSError, RuntimeError) as error:
            event = log_event("host_agent.overloaded", "reason")
            log.warning("cannot accept a connection: %s", error, extra=event)
            time.sleep(CHECK_INTERVAL_SECONDS)

    def _send_signs_of_life(self, now: float) -> None:
        for connection in self._connections.copy():
            since = connection.waiting_since
            if since is not None and CHECK_INTERVAL_SECONDS < now - since < MAX_CALL_SECONDS:
                connection.notify(encode((Status.WORKING, None, [])))

    def _restore_files(self) -> None:
        """Recreate the lock and the sockets if they were deleted, as by a cleaner of `/tmp`."""
        intact = [
            files.identity_of(path) == each.identity for path, each in self._listeners.items()
        ]
        if self.is_displaced or not (intact and all(intact) and self._lock.is_intact):
            self.is_displaced = not self._lock.acquire()
            if not self.is_displaced:
                self._listen()

    # Requests.

    def _serve(self, connection: Connection) -> None:
        self._connections.add(connection)
        try:
            with suppress(OSError):
                # A worker that has no call to make yet wraps its record in a list, and disconnects.
                message = connection.receive()
                is_announcement = len(message) == 1
                fields = message[0] if is_announcement else message
                # A newer release may have appended fields.
                launch = Launch(*fields[: len(Launch._fields)])
                self.launches[launch.fingerprint] = launch
                if is_announcement:
                    return
                connection.fingerprint = launch.fingerprint
                self._respond(connection, launch)
                while not self._is_closed:
                    self._respond(connection, connection.receive())
        finally:
            self._connections.discard(connection)

    def _respond(self, connection: Connection, request: Launch | list[Any]) -> None:
        """Apply `request` as soon as that is allowed, unless the server closes first."""
        connection.waiting_since = monotonic()
        # The worker may have timed out while the agent was frozen. Its old write must not overwrite
        # the writes that it has made since.
        while not connection.is_abandoned():
            # A held request must not take the lock, or `close` would consider it to be running.
            if self._may_serve(connection):
                with connection.executing:
                    # `pause` may have passed this connection just before the lock was taken.
                    if not self._is_paused:
                        connection.respond(self._execute(request))
                        return
            elif isinstance(request, Launch):
                # The agent may just have dropped the record together with an earlier worker.
                self.launches[request.fingerprint] = request
            time.sleep(HELD_REQUEST_POLL_SECONDS)

    def _may_serve(self, connection: Connection) -> bool:
        is_admitted = connection.fingerprint in self._admitted
        return is_admitted and not self._is_paused and self._node.phase == "running"

    def _execute(self, request: Launch | list[Any]) -> bytes:
        try:
            result = None if isinstance(request, Launch) else _run_operation(*request)
            return encode((Status.RESULT, result, self._warnings.take()))
        except Exception as error:  # noqa: BLE001  # raised in the worker
            if isinstance(error, DiskError):
                # The node is about to stop, but the worker's next request may arrive even sooner.
                self._is_paused = True
            return encode((Status.ERROR, encode_error(error), self._warnings.take()))


def _run_operation(operation: str, arguments: list[Any]) -> Any:
    if operation not in OPERATIONS:
        raise NodeError(
            f"the running host agent does not support {operation!r}",
            remedy="stop the workers that use another version of coterie",
        )
    return OPERATIONS[operation](*arguments)


def _bind(path: Path) -> Listener:
    sock = socket.socket(socket.AF_UNIX)
    try:
        # The caller holds the agent's lock, so an existing socket belongs to a dead agent.
        path.unlink(missing_ok=True)
        sock.bind(str(path))
        path.chmod(0o600)
        sock.listen(socket.SOMAXCONN)
        sock.settimeout(0)
    except OSError:
        sock.close()
        raise
    return Listener(sock, files.identity_of(path))
