"""A worker's connections to its agent.

A *worker* is a process of a web application or a task queue that runs no node itself. It sends its
operations over a Unix socket to the *host agent*: one background process per application and host,
which stores the data of all workers. A worker that finds no agent starts one.

The client takes no mutex and starts no thread. Each call has a connection to itself, so threads,
greenlets, asyncio tasks and signal handlers can all make calls. A connection closes when it is
garbage-collected.

A process *registers* as a worker by holding a shared file lock, which keeps the agent running. Each
connection begins with the worker's `Launch` record, which describes how to start an agent with the
worker's settings. The agent uses it to replace itself when the settings change.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from threading import get_native_id
from typing import Any
from weakref import WeakSet

from coterie.adapters.host_agent import files
from coterie.adapters.host_agent.launch import START_TIMEOUT_SECONDS, Launch
from coterie.adapters.host_agent.protocol import (
    RECEIVE_BYTES,
    SEND_FLAGS,
    Channel,
    Status,
    decode_error,
    encode,
    monotonic,
)
from coterie.node.configuration.config import Config
from coterie.node.errors import CallTimeout, NodeError, StartError
from coterie.node.logs.events import log_event
from coterie.node.process_family import as_service_user
from coterie.node.unix import register_at_fork

log = logging.getLogger("coterie")

RESPONSE_TIMEOUT_SECONDS = 10.0
"""How long the agent may be unresponsive. An agent that is working says so every second."""

RETRY_INTERVAL_SECONDS = 0.02

MAX_ATTEMPTS = 3
"""Maximum number of agents to which one request is sent."""

MAX_IDLE_CONNECTIONS = 32


class NotAppliedError(ConnectionError):
    """The connection has ended, and the agent has certainly not applied the request."""


class AgentClient:
    """Registers this process as a worker, and sends operations to the agent."""

    def __init__(self, config: Config) -> None:
        assert config.application is not None
        self.config = config
        self._application = config.application
        self._launch = Launch.of_this_process(config)
        self._idle: list[Channel] = []
        self._pid = os.getpid()
        """The process to which the connections in `_idle` belong."""
        self._has_connected = False
        kind = files.WORKERS + self._launch.fingerprint
        self._registration = files.MirroredLock(self._application, kind, is_shared=True)
        # A process that never uses an adapter must not fail. The first call reports the error.
        with suppress(StartError, OSError), as_service_user():
            self._register()
            self._announce()
        _clients.add(self)

    def _register(self) -> None:
        # The agent briefly locks the files when it looks for workers.
        for _ in range(MAX_ATTEMPTS):
            if self._registration.acquire():
                return
            time.sleep(RETRY_INTERVAL_SECONDS)

    def _announce(self) -> None:
        """Tell a running agent how to start its successor, in case no worker makes a call."""
        if (channel := connect_to_agent(self._application)) is not None:
            with channel.sock:
                channel.sock.sendall(encode([self._launch]), SEND_FLAGS)

    def start(self) -> None:
        """Start the agent, unless this client has reached an agent before."""
        if not self._has_connected:
            self._release(self._connect())

    def close(self) -> None:
        """Stop counting as a worker."""
        self.drop_connections()
        self._registration.release()

    def drop_connections(self) -> None:
        """Close the idle connections."""
        self._idle, self._pid = [], os.getpid()

    # Calls.

    def call(self, operation: str, arguments: Sequence[Any], *, may_retry: bool) -> Any:
        """Run `operation` in the agent, and return its result or raise its error.

        Raises:
            CallTimeout: The agent is unresponsive.
            NodeError: The agent exited during the call, and `may_retry` is false.
        """
        request = encode((operation, arguments))
        for _ in range(MAX_ATTEMPTS):
            channel = self._take_idle() or self._connect()
            try:
                response = _exchange(channel, request)
            except BaseException as error:  # noqa: BLE001
                self._on_failure(channel, error, may_retry=may_retry)
            else:
                self._release(channel)
                return _unwrap(response)
        raise self._exited_error()

    async def call_async(self, operation: str, arguments: Sequence[Any], *, may_retry: bool) -> Any:
        """Run `operation` like `call`, without blocking the asyncio event loop."""
        request = encode((operation, arguments))
        for _ in range(MAX_ATTEMPTS):
            channel = self._take_idle() or await self._connect_async()
            try:
                response = await _exchange_async(channel, request)
            except BaseException as error:  # noqa: BLE001
                self._on_failure(channel, error, may_retry=may_retry)
            else:
                self._release(channel)
                return _unwrap(response)
        raise self._exited_error()

    def _on_failure(self, channel: Channel, error: BaseException, *, may_retry: bool) -> None:
        """Discard `channel`, and raise unless the request can be sent again."""
        # Otherwise the next call would read the response to this request.
        channel.sock.close()
        if isinstance(error, TimeoutError):
            raise self._timeout_error() from None
        if not isinstance(error, ConnectionError):
            raise error
        self.drop_connections()
        if not may_retry and not isinstance(error, NotAppliedError):
            raise self._exited_error() from None

    def _exited_error(self) -> NodeError:
        return NodeError(
            f"the host agent of {self._application!r} exited during a call",
            why="the call may have been applied; the next call starts a new agent",
        )

    def _timeout_error(self) -> CallTimeout:
        return CallTimeout(
            f"the host agent of {self._application!r} is not responding",
            why=f"no response within {RESPONSE_TIMEOUT_SECONDS:g} s; a write may have been applied",
            remedy="resume or kill the process that `pgrep -af coterie-host-agent` shows",
        )

    # Connections.

    def _take_idle(self) -> Channel | None:
        # uWSGI forks without running Python's fork handlers.
        if self._pid != os.getpid():
            self.drop_connections()
        try:
            channel = self._idle.pop()
        except IndexError:
            return None
        # A socket of gevent works only in the native thread that has created it.
        if hasattr(channel.sock, "hub") and channel.thread != get_native_id():
            return None
        return channel

    def _release(self, channel: Channel) -> None:
        if len(self._idle) < MAX_IDLE_CONNECTIONS:
            self._idle.append(channel)

    @as_service_user()
    def _connect(self) -> Channel:
        """Return a new connection to an agent that has started. Start the agent if necessary."""
        self._register()
        # A start may take long, but an agent that holds its lock without listening is frozen.
        began_at = progressed_at = monotonic()
        while monotonic() < began_at + START_TIMEOUT_SECONDS:
            if (channel := connect_to_agent(self._application)) is not None:
                try:
                    response = _exchange(channel, encode(self._launch))
                except BaseException as error:  # noqa: BLE001
                    self._on_failure(channel, error, may_retry=True)
                else:
                    _unwrap(response)
                    self._has_connected = True
                    return channel
            if channel is not None or self._launch_unless_running():
                progressed_at = monotonic()
            elif monotonic() > progressed_at + RESPONSE_TIMEOUT_SECONDS:
                raise self._timeout_error()
            time.sleep(RETRY_INTERVAL_SECONDS)
        problem = f"the host agent has not started within {START_TIMEOUT_SECONDS:g} s"
        raise StartError(problem, remedy="repeat the call later")

    async def _connect_async(self) -> Channel:
        """Connect like `_connect`, but use a thread only if the agent has to be started.

        In the executor's queue, the timeouts of a frozen agent would add up.
        """
        import asyncio

        self._register()
        if (channel := connect_to_agent(self._application)) is not None:
            try:
                response = await _exchange_async(channel, encode(self._launch))
            except BaseException as error:  # noqa: BLE001
                self._on_failure(channel, error, may_retry=True)
            else:
                _unwrap(response)
                self._has_connected = True
                return channel
        return await asyncio.to_thread(self._connect)

    def _launch_unless_running(self) -> bool:
        """Start the agent, unless another process is starting it. Return False if an agent runs."""
        start_lock = files.MirroredLock(self._application, files.START_LOCK)
        agent_lock = files.MirroredLock(self._application, files.AGENT_LOCK)
        try:
            if not start_lock.acquire():
                return True
            is_running = not agent_lock.acquire()
            agent_lock.release()
            if is_running or not self._launch.run():
                return False
        finally:
            start_lock.release()
        if self._has_connected:
            log.warning(
                "the coterie host agent of %r had exited, and has been restarted",
                self._application,
                extra=log_event("host_agent.restarted", "application"),
            )
        return True


def connect_to_agent(application: str) -> Channel | None:
    """Return a connection to the agent of `application`, or None if no agent is listening."""
    for path in files.paths_of(application, files.SOCKET):
        channel = Channel(socket.socket(socket.AF_UNIX))
        channel.sock.settimeout(RESPONSE_TIMEOUT_SECONDS)
        with suppress(OSError):
            channel.sock.connect(str(path))
            return channel
    return None


def _exchange(channel: Channel, request: bytes) -> list[Any]:
    """Send `request`, and return the final response."""
    try:
        channel.sock.sendall(request, SEND_FLAGS)
    except ConnectionError:
        _log_last_warnings(channel)
        raise NotAppliedError from None
    while not _handle_response(response := channel.receive()):
        pass
    return response


async def _exchange_async(channel: Channel, request: bytes) -> list[Any]:
    import asyncio

    loop, sock = asyncio.get_running_loop(), channel.sock
    sock.settimeout(0)
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_SECONDS):
            await loop.sock_sendall(sock, request)
    except ConnectionError:
        _log_last_warnings(channel)
        raise NotAppliedError from None
    while True:
        while (response := channel.take_message()) is None:
            async with asyncio.timeout(RESPONSE_TIMEOUT_SECONDS):
                channel.feed(await loop.sock_recv(sock, RECEIVE_BYTES))
        if _handle_response(response):
            sock.settimeout(RESPONSE_TIMEOUT_SECONDS)
            return response


def _log_last_warnings(channel: Channel) -> None:
    """Log the warnings that the agent has sent before its exit, which may give the reason."""
    with suppress(OSError):
        while not _handle_response(channel.receive()):
            pass


def _handle_response(response: list[Any]) -> bool:
    """Log the warnings in `response`, and return whether it ends the call.

    Raises:
        NotAppliedError: The agent is exiting.
    """
    status, _value, warnings = response
    for level, text, event, fields in warnings:
        log.log(level, "coterie host agent: %s", text, extra=log_event(event, **fields))
    if status == Status.CLOSING:
        raise NotAppliedError
    return bool(status != Status.WORKING)


def _unwrap(response: list[Any]) -> Any:
    """Return the result in a final `response`, or raise its error."""
    status, value, _warnings = response
    if status == Status.ERROR:
        raise decode_error(*value)
    return value


_clients: WeakSet[AgentClient] = WeakSet()


def _after_fork() -> None:
    # A daemon closes its descriptors after the fork, so a later close could hit another file.
    for client in _clients:
        client.drop_connections()


register_at_fork(after_in_child=_after_fork)
