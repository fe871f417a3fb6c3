"""Accepts the workers' connections, and finds a thread for each request.

Handing a request from one thread to another costs more than most requests do. As in the
leader/followers pattern, one thread watches all sockets, and this leader itself serves the requests
that cannot block. After each round of ready sockets, it makes one commit for all of them. A disk
can hang, so a second thread stands by, and becomes the leader if it finds the first in a commit.

A connection with any other request gets a thread of its own. That thread stays with the connection
for as long as such requests follow each other closely, and then returns it to the leader.
"""

import logging
import os
import select
import socket
import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from selectors import EVENT_READ, DefaultSelector
from threading import Event, Lock, Thread, current_thread
from traceback import format_exception
from typing import Any, NamedTuple

from coterie.adapters.host_agent import files
from coterie.adapters.host_agent.commit_queue import CommitQueue
from coterie.adapters.host_agent.protocol import RECEIVE_BYTES, SEND_FLAGS, Channel, monotonic
from coterie.node.concurrency.threads import IsolatedThread
from coterie.node.errors import StartError
from coterie.node.logs.events import log_event

log = logging.getLogger("coterie")

CHECK_INTERVAL_SECONDS = 0.5
"""The interval between the agent's checks, and how long a thread waits for another request."""

TAKEOVER_SECONDS = 0.05
"""The longest time for which a commit keeps the sockets unwatched."""

MAX_THREADS = 96

MAX_STAYING_THREADS = 64
"""Above this number of threads, none stays with its connection, or new requests would wait."""


class Connection(Channel):
    """The agent's end of a worker's connection.

    The socket is non-blocking. On a blocking socket, macOS ignores `MSG_DONTWAIT` in a send, so one
    paused worker would stop the threads that serve all workers.
    """

    def __init__(self, sock: socket.socket) -> None:
        super().__init__(sock)
        sock.settimeout(0)
        self.fingerprint: str | None = None
        self.waiting_since: float | None = None
        """When the request arrived that has no final response yet, or None."""
        self.executing = Lock()
        """Held from the decision to apply a request until the response has been sent."""
        self._sending = Lock()

    def read(self) -> bytes:
        """Return the next bytes, or raise `BlockingIOError` after `CHECK_INTERVAL_SECONDS`."""
        self._wait_for(select.POLLIN)
        return super().read()

    def send_all(self, data: bytes | memoryview) -> None:
        """Send `data`, however long the worker takes to read it."""
        rest = memoryview(data)
        while rest:
            try:
                rest = rest[self.sock.send(rest, SEND_FLAGS) :]
            except BlockingIOError:
                self._wait_for(select.POLLOUT)

    def _wait_for(self, event: int) -> None:
        poller = select.poll()
        poller.register(self.sock, event)
        poller.poll(CHECK_INTERVAL_SECONDS * 1000)

    def respond(self, response: bytes) -> None:
        """Send the final response to the current request."""
        with self._sending:
            self.waiting_since = None
            self.send_all(response)

    def finish(self, response: bytes) -> None:
        """Respond and release `executing`. Leave what the socket cannot take to a new thread."""
        self._sending.acquire()
        self.waiting_since = None
        rest = memoryview(response)
        with suppress(OSError):
            rest = rest[self.sock.send(response) :]
        if rest:
            # If the system allows no more threads, this thread has to wait for the worker.
            with suppress(RuntimeError):
                IsolatedThread(target=self._send_rest, args=[rest], daemon=True).start()
                return
        self._send_rest(rest)

    def _send_rest(self, rest: memoryview) -> None:
        if rest:
            with suppress(OSError):
                self.send_all(rest)
        self._sending.release()
        self.executing.release()

    def begin_stream(self) -> None:
        """Leave all further writes to the caller. `notify` could split one of its messages."""
        self._sending.acquire()
        self.waiting_since = None

    def notify(self, message: bytes) -> None:
        """Send `message` from another thread, unless a worker that does not read would block it."""
        if self._sending.acquire(blocking=False):
            with suppress(OSError):
                self.sock.send(message)
            self._sending.release()

    def is_abandoned(self) -> bool:
        """Return whether the worker has closed the connection."""
        try:
            return not self.sock.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return False


Handler = Callable[[Connection, list[Any]], bool]


class Listener(NamedTuple):
    """A listening socket, and the identity of its file."""

    sock: socket.socket
    identity: object


class Acceptor:
    """Owns the agent's sockets.

    Args:
        serve: Handles a message, and returns whether the leader could have done so.
        serve_quickly: Handles a message without blocking, or returns False.
        commits: The commits that `serve_quickly` leaves to the end of the round.
        check: Runs every `CHECK_INTERVAL_SECONDS`, in the only thread that may call `listen`.
    """

    def __init__(
        self,
        serve: Handler,
        serve_quickly: Handler,
        commits: CommitQueue,
        check: Callable[[], None],
    ) -> None:
        self._serve = serve
        self._serve_quickly = serve_quickly
        self._commits = commits
        self._check = check
        self._check_at = monotonic()
        self.connections: set[Connection] = set()
        self.pids: set[int] = set()
        """The processes that have connected. The agent removes those that have exited."""
        self._listeners: dict[Path, Listener] = {}
        self._selector = DefaultSelector()
        self._wakeup, self._woken = socket.socketpair()
        self._wakeup.settimeout(0)
        self._selector.register(self._woken, EVENT_READ)
        self._ready: SimpleQueue[tuple[Connection, list[Any]]] = SimpleQueue()
        """The connections that wait for a thread, each with its message."""
        self._returned: deque[Connection] = deque()
        """The connections that have become idle, and are not yet registered with the selector."""
        self._threads: set[Thread] = set()
        self._spare_threads: set[Thread] = set()
        self._is_closed = False
        self._is_committing = False
        self._leadership = Lock()
        """Held by the leader, except during its commits."""
        self._commit_began = Event()
        self._must_take_over = Event()
        self._leaders = [
            IsolatedThread(target=self._lead_or_stand_by, daemon=True) for _ in range(2)
        ]

    @property
    def is_intact(self) -> bool:
        """Whether the agent has sockets, and none of their files has been deleted."""
        intact = [files.identity_of(at) == each.identity for at, each in self._listeners.items()]
        return bool(intact) and all(intact)

    def listen(self, paths: list[Path]) -> None:
        """Create the sockets that are missing.

        Raises:
            StartError: No socket can be created.
        """
        for path, listener in list(self._listeners.items()):
            if files.identity_of(path) != listener.identity:
                self._selector.unregister(listener.sock)
                self._listeners.pop(path).sock.close()
        problems = []
        for path in paths:
            try:
                if path not in self._listeners:
                    listener = _bind(path)
                    self._listeners[path] = listener
                    self._selector.register(listener.sock, EVENT_READ, listener)
            except OSError as error:
                problems.append(f"{path}: {error}")
        if not self._listeners:
            raise StartError(
                "cannot create the socket of the host agent",
                why="; ".join(problems),
                remedy="set XDG_RUNTIME_DIR to a short path that only this user can write to",
            )

    def start(self) -> None:
        """Begin to accept connections."""
        for thread in self._leaders:
            thread.start()

    def close(self) -> None:
        """Remove the listening sockets. The connections stay open."""
        self._is_closed = True
        self._wakeup.close()
        self._commit_began.set()
        self._must_take_over.set()
        for thread in self._leaders:
            thread.join()
        self._selector.close()
        self._woken.close()
        for path, listener in self._listeners.items():
            if files.identity_of(path) == listener.identity:
                files.remove([path])
            listener.sock.close()

    def _lead_or_stand_by(self) -> None:
        while not self._is_closed:
            if self._leadership.acquire(blocking=False):
                self._lead()
            else:
                self._commit_began.wait()
                self._must_take_over.wait(TAKEOVER_SECONDS)
                self._must_take_over.clear()
                self._commit_began.clear()

    def _lead(self) -> None:
        """Run rounds and commits, until the other thread takes over or the acceptor closes."""
        while not self._is_closed:
            self._run_round()
            if self._is_committing or monotonic() < self._commits.due_at:
                continue
            self._is_committing = True
            self._leadership.release()
            if self._commits.is_disk_slow:
                self._must_take_over.set()
            if not self._commit_began.is_set():
                self._commit_began.set()
            self._commits.commit()
            self._is_committing = False
            if not self._leadership.acquire(blocking=False):
                # The new leader may have collected writes, and has left them uncommitted.
                self._wake_leader()
                return

    def _run_round(self) -> None:
        """Handle one round of events. A variable that outlived it would keep a connection open."""
        until = self._check_at if self._is_committing else min(self._check_at, self._commits.due_at)
        for key, _ in self._selector.select(max(0, until - monotonic())):
            if isinstance(key.data, Listener):
                self._accept(key.data.sock)
            elif key.data is None:
                self._woken.recv(4096)
            else:
                self._read(key.data)
        while self._returned:
            connection = self._returned.popleft()
            self._selector.register(connection.sock, EVENT_READ, connection)
        self._add_threads()
        if monotonic() >= self._check_at:
            self._check_at = monotonic() + CHECK_INTERVAL_SECONDS
            self._commits.release_overdue(CHECK_INTERVAL_SECONDS)
            self._check()

    def _read(self, connection: Connection) -> None:
        try:
            connection.feed(connection.sock.recv(RECEIVE_BYTES))
            if (message := connection.take_message()) is None:
                return
            connection.waiting_since = monotonic()
            if self._serve_quickly(connection, message):
                return
        except BlockingIOError:
            return
        except Exception as error:  # noqa: BLE001  # `_drop` logs the error
            self._selector.unregister(connection.sock)
            self._drop(connection, error)
        else:
            self._selector.unregister(connection.sock)
            self._ready.put((connection, message))

    def _accept(self, listener: socket.socket) -> None:
        try:
            sock, _ = listener.accept()
            self.pids.add(files.peer_of(sock)[0])
        except OSError as error:
            event = log_event("host_agent.overloaded", "reason")
            log.warning("cannot accept a connection: %s", error, extra=event)
            time.sleep(CHECK_INTERVAL_SECONDS)
        else:
            self.connections.add(connection := Connection(sock))
            self._returned.append(connection)

    def _add_threads(self) -> None:
        while self._ready.qsize() > len(self._spare_threads) and len(self._threads) < MAX_THREADS:
            thread = IsolatedThread(target=self._work, daemon=True)
            self._threads.add(thread)
            self._spare_threads.add(thread)
            try:
                thread.start()
            except RuntimeError:
                # The system allows no more threads, so the connections take turns.
                self._threads.remove(thread)
                self._spare_threads.remove(thread)
                return

    def _work(self) -> None:
        thread = current_thread()
        with suppress(Empty):
            while True:
                try:
                    job = self._ready.get(timeout=CHECK_INTERVAL_SECONDS)
                except Empty:
                    self._spare_threads.remove(thread)
                    # A connection may have been queued while this thread still counted as spare.
                    job = self._ready.get_nowait()
                self._spare_threads.discard(thread)
                self._serve_until_idle(*job)
                self._spare_threads.add(thread)
        self._threads.remove(thread)

    def _serve_until_idle(self, connection: Connection, message: list[Any]) -> None:
        try:
            with suppress(BlockingIOError):
                while not self._serve(connection, message):
                    if not self._ready.empty() or len(self._threads) > MAX_STAYING_THREADS:
                        break
                    message = connection.receive()
        except Exception as error:  # noqa: BLE001  # `_drop` logs the error
            self._drop(connection, error)
        else:
            connection.waiting_since = None
            self._returned.append(connection)
            self._wake_leader()

    def _drop(self, connection: Connection, error: Exception) -> None:
        """Forget `connection`, and log `error` unless the worker has merely disconnected."""
        self.connections.discard(connection)
        if not isinstance(error, ConnectionError):
            # A log record with the exception would keep the connection open through its frames.
            log.error(
                "closing the connection of a worker after an unexpected error\n%s",
                "".join(format_exception(error)).rstrip(),
                extra=log_event("host_agent.connection_failed", "reason"),
            )

    def _wake_leader(self) -> None:
        with suppress(OSError):
            self._wakeup.send(b"\0")


def _bind(path: Path) -> Listener:
    sock = socket.socket(socket.AF_UNIX)
    try:
        # The caller holds the agent's lock, so an existing socket belongs to a dead agent.
        files.remove([path])
        # On Linux, the file gets this mode. Elsewhere, all sockets are in private directories.
        if sys.platform == "linux":
            os.fchmod(sock.fileno(), 0o600)
        with files.socket_address(path) as address:
            sock.bind(address)
        sock.listen(socket.SOMAXCONN)
        sock.settimeout(0)
    except OSError:
        sock.close()
        raise
    return Listener(sock, files.identity_of(path))
