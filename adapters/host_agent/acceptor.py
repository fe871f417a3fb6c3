"""Accepts the workers' connections, and lends a thread to each connection that has a request.

Handing every request from one thread to another would double the cost of a read. A thread therefore
stays with its connection for as long as requests follow each other closely. An idle connection goes
back to the one thread that watches all sockets.
"""

from __future__ import annotations

import logging
import os
import socket
import struct
import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from selectors import EVENT_READ, DefaultSelector
from threading import Lock, Thread, current_thread
from typing import NamedTuple

from coterie.adapters.host_agent import files
from coterie.adapters.host_agent.protocol import Channel, monotonic
from coterie.node.errors import StartError
from coterie.node.logs.events import log_event

log = logging.getLogger("coterie")

CHECK_INTERVAL_SECONDS = 0.5
"""The interval between the agent's checks, and how long a thread waits for another request."""

MAX_THREADS = 96

MAX_STAYING_THREADS = 64
"""Above this number of threads, none stays with its connection, or new requests would wait."""

RECEIVE_TIMEOUT = struct.pack("ll", 0, round(CHECK_INTERVAL_SECONDS * 1e6))
"""The value of `SO_RCVTIMEO`. Python's own timeout would add a system call to each request."""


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

    def begin_stream(self) -> None:
        """Leave all further writes to the caller. `notify` could split one of its messages."""
        self._sending.acquire()
        self.waiting_since = None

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


class Listener(NamedTuple):
    """A listening socket, and the identity of its file."""

    sock: socket.socket
    identity: object


class Acceptor:
    """Owns the agent's sockets.

    Args:
        serve: Receives and handles one request of a connection.
        check: Runs every `CHECK_INTERVAL_SECONDS`, in the only thread that may call `listen`.
    """

    def __init__(self, serve: Callable[[Connection], None], check: Callable[[], None]) -> None:
        self._serve, self._check = serve, check
        self.connections: set[Connection] = set()
        self.pids: set[int] = set()
        """The processes that have connected. The agent removes those that have exited."""
        self._listeners: dict[Path, Listener] = {}
        self._selector = DefaultSelector()
        self._wakeup, self._woken = socket.socketpair()
        self._selector.register(self._woken, EVENT_READ)
        self._ready: SimpleQueue[Connection] = SimpleQueue()
        """The connections that wait for a thread."""
        self._returned: deque[Connection] = deque()
        """The connections that have become idle, and are not yet registered with the selector."""
        self._threads: set[Thread] = set()
        self._spare_threads: set[Thread] = set()
        self._is_closed = False
        self._thread = Thread(target=self._watch_sockets, daemon=True)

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
        for path, listener in [*self._listeners.items()]:
            if files.identity_of(path) != listener.identity:
                self._selector.unregister(listener.sock)
                self._listeners.pop(path).sock.close()
        problems = []
        for path in paths:
            try:
                if path not in self._listeners:
                    self._listeners[path] = listener = _bind(path)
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
        self._thread.start()

    def close(self) -> None:
        """Remove the listening sockets. The connections stay open."""
        self._is_closed = True
        self._wakeup.close()
        self._thread.join()
        self._selector.close()
        self._woken.close()
        for path, listener in self._listeners.items():
            if files.identity_of(path) == listener.identity:
                files.remove([path])
            listener.sock.close()

    def _watch_sockets(self) -> None:
        check_at = monotonic()
        while not self._is_closed:
            self._select()
            self._add_threads()
            if monotonic() >= check_at:
                check_at = monotonic() + CHECK_INTERVAL_SECONDS
                self._check()

    def _select(self) -> None:
        """Handle one round of events. A variable that outlived it would keep a connection open."""
        for key, _ in self._selector.select(CHECK_INTERVAL_SECONDS):
            if isinstance(key.data, Listener):
                self._accept(key.data.sock)
            elif key.data is None:
                self._woken.recv(4096)
            else:
                self._selector.unregister(key.fileobj)
                key.data.waiting_since = monotonic()
                self._ready.put(key.data)
        while self._returned:
            connection = self._returned.popleft()
            self._selector.register(connection.sock, EVENT_READ, connection)

    def _accept(self, listener: socket.socket) -> None:
        try:
            sock, _ = listener.accept()
            sock.settimeout(None)
            self.pids.add(files.peer_of(sock)[0])
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, RECEIVE_TIMEOUT)
        except OSError as error:
            event = log_event("host_agent.overloaded", "reason")
            log.warning("cannot accept a connection: %s", error, extra=event)
            time.sleep(CHECK_INTERVAL_SECONDS)
        else:
            self.connections.add(connection := Connection(sock))
            self._returned.append(connection)

    def _add_threads(self) -> None:
        while self._ready.qsize() > len(self._spare_threads) and len(self._threads) < MAX_THREADS:
            thread = Thread(target=self._work, daemon=True)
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
                    connection = self._ready.get(timeout=CHECK_INTERVAL_SECONDS)
                except Empty:
                    self._spare_threads.remove(thread)
                    # A connection may have been queued while this thread still counted as spare.
                    connection = self._ready.get_nowait()
                self._spare_threads.discard(thread)
                self._serve_until_idle(connection)
                self._spare_threads.add(thread)
        self._threads.remove(thread)

    def _serve_until_idle(self, connection: Connection) -> None:
        try:
            with suppress(BlockingIOError):
                self._serve(connection)
                while self._ready.empty() and len(self._threads) <= MAX_STAYING_THREADS:
                    self._serve(connection)
        except Exception:  # noqa: BLE001  # the worker has disconnected, or it is no worker
            self.connections.discard(connection)
        else:
            connection.waiting_since = None
            self._returned.append(connection)
            with suppress(OSError):
                self._wakeup.send(b"\0", socket.MSG_DONTWAIT)


def _bind(path: Path) -> Listener:
    sock = socket.socket(socket.AF_UNIX)
    try:
        # The caller holds the agent's lock, so an existing socket belongs to a dead agent.
        path.unlink(missing_ok=True)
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
