"""Sends a worker's requests to its agent, over a bounded number of connections.

Each call has a connection to itself and takes no mutex, so threads, greenlets, tasks and
signal handlers can all make calls. A connection closes when it is garbage-collected.

Timeouts are counted in ticks of a second, and not read from a clock. Suppose that one request
blocks the event loop for a minute. By the clock, the other requests of that loop would have timed
out, although the agent has long since responded. Counted in ticks, the minute is one second.
"""

import math
import os
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from threading import get_native_id
from typing import Any

from coterie.adapters import event_loops
from coterie.adapters.host_agent.launch import enabled_log
from coterie.adapters.host_agent.protocol import (
    SEND_FLAGS,
    Channel,
    Status,
    decode_error,
    monotonic,
)
from coterie.adapters.host_agent.shared_memory import MemoryReader
from coterie.node.errors import CallTimeout, NodeError
from coterie.node.logs.events import log_event

TICK_SECONDS = 1.0

RESPONSE_TIMEOUT_TICKS = 10
"""How long the agent may be unresponsive. An agent that is working says so every second."""

STALLED_TIMEOUT_TICKS = 2
"""The same time after a timeout, until the agent responds again."""

MAX_CONNECTIONS = 16
"""Maximum number of concurrent calls of a process's threads, and also of each event loop."""

MAX_ATTEMPTS = 5
"""Maximum number of agents to which one request is sent."""


class NotAppliedError(ConnectionError):
    """The connection has ended, and the agent has certainly not applied the request."""


class AgentExitedError(NodeError):
    """The agent has exited during a call, which it may have applied."""


class SilenceError(Exception):
    """The agent has not responded in time."""


class Turn:
    """The right of one blocking call to use a connection."""

    is_over = False
    wake: Callable[[], None]


class Connections:
    """The connections of this process, and the calls that wait for a connection."""

    def __init__(self, application: str) -> None:
        self._application = application
        self._timeouts = 0
        """The number of timeouts since the agent has last responded."""
        self.reset()

    def reset(self) -> None:
        """Close the idle connections, and forget the calls of the parent process."""
        self._pid = os.getpid()
        self._idle: list[Channel] = []
        self._memory: MemoryReader | None = None
        """The shared memory of the agent that has responded to the latest call."""
        self._calls: set[Turn] = set()
        self._waiters: deque[Turn] = deque()
        self._of_thread = threading.local()

    def drop_idle(self) -> None:
        """Close the idle connections, and keep the others from becoming idle."""
        self._idle = []
        self._memory = None

    def peek(self, name: str, key: str) -> Any:
        """Return the value of `key` in the map `name`, or None unless shared memory has it."""
        self._notice_fork()
        memory = self._memory
        return memory.get(name, key) if memory is not None and isinstance(key, str) else None

    @property
    def ticks(self) -> int:
        """How long the agent may be unresponsive."""
        return STALLED_TIMEOUT_TICKS if self._timeouts else RESPONSE_TIMEOUT_TICKS

    def call(self, request: bytes, connect: Callable[[], Channel], *, may_retry: bool) -> Any:
        """Send `request`, and return its result or raise its error.

        Raises:
            CallTimeout: The agent is unresponsive.
            NodeError: The agent exited during the call, and `may_retry` is false.
        """
        self._notice_fork()
        calls = self._calls
        turn = Turn()
        try:
            if self._waiters or len(calls) >= MAX_CONNECTIONS:
                self._wait_for(turn)
            calls.add(turn)
            for _ in range(MAX_ATTEMPTS):
                idle = self._idle
                channel = _take(idle) or connect()
                try:
                    response = exchange(channel, request, self.ticks)
                except BaseException as error:  # noqa: BLE001
                    self.on_failure(channel, error, may_retry=may_retry)
                else:
                    return self._finish(channel, idle, response)
            raise self._exited_error()
        finally:
            turn.is_over = True
            calls.discard(turn)
            if self._waiters:
                self._grant_turns()

    async def call_async(
        self, request: bytes, connect: Callable[[], Awaitable[Channel]], *, may_retry: bool
    ) -> Any:
        """Send `request` like `call`, without blocking the event loop."""
        self._notice_fork()
        timeouts = self._timeouts
        async with self._turns_of_loop():
            self._fail_with_earlier_calls(timeouts)
            for _ in range(MAX_ATTEMPTS):
                idle = self._idle
                channel = _take(idle) or await connect()
                try:
                    response = await exchange_async(channel, request, self.ticks)
                except BaseException as error:  # noqa: BLE001
                    self.on_failure(channel, error, may_retry=may_retry)
                else:
                    return self._finish(channel, idle, response)
        raise self._exited_error()

    def on_failure(self, channel: Channel, error: BaseException, *, may_retry: bool) -> None:
        """Discard `channel`, and raise unless the request can be sent again."""
        # Otherwise the next call would read the response to this request.
        channel.sock.close()
        if isinstance(error, SilenceError):
            raise self.timeout_error() from None
        if not isinstance(error, ConnectionError):
            raise error
        self._idle.clear()
        self._memory = None
        if not may_retry and not isinstance(error, NotAppliedError):
            raise self._exited_error() from None

    def timeout_error(self) -> CallTimeout:
        """Note that the agent is unresponsive, and return the error for the caller."""
        self._timeouts += 1
        return CallTimeout(
            f"the host agent of {self._application!r} is not responding",
            why="a write may have been applied",
            remedy="resume or kill the process that `pgrep -af coterie.host-agent` shows",
        )

    def _exited_error(self) -> NodeError:
        return AgentExitedError(
            f"the host agent of {self._application!r} exited during a call",
            why="the call may have been applied; the next call starts a new agent",
        )

    def _finish(self, channel: Channel, idle: list[Channel], response: list[Any]) -> Any:
        self._timeouts = 0
        if len(idle) < MAX_CONNECTIONS:
            idle.append(channel)
        if idle is self._idle:
            self._memory = channel.memory
        return unwrap(response)

    def _notice_fork(self) -> None:
        # uWSGI forks without running Python's fork handlers.
        if self._pid != os.getpid():
            self.reset()

    # Waiting for a turn.

    def _wait_for(self, turn: Turn) -> None:
        """Queue behind the waiting calls. Busy greenlets would otherwise starve all others."""
        timeouts = self._timeouts
        # gevent may have replaced `threading.Lock` since this module was imported.
        wakeup = threading.Lock()
        wakeup.acquire()
        turn.wake = wakeup.release
        self._waiters.append(turn)
        while turn not in self._calls:
            self._grant_turns()
            wakeup.acquire(timeout=TICK_SECONDS)
            self._fail_with_earlier_calls(timeouts)

    def _grant_turns(self) -> None:
        with suppress(IndexError):
            while len(self._calls) < MAX_CONNECTIONS:
                self._calls.add(turn := self._waiters.popleft())
                if turn.is_over:
                    self._calls.discard(turn)
                turn.wake()

    def _turns_of_loop(self) -> AbstractAsyncContextManager[None]:
        """Return the running loop's semaphore. A blocking call must never wait for a task."""
        loop = event_loops.current_loop()
        state = self._of_thread
        if getattr(state, "loop", None) is not loop:
            state.turns = event_loops.new_semaphore(MAX_CONNECTIONS)
            state.loop = loop
        turns: AbstractAsyncContextManager[None] = state.turns
        return turns

    def _fail_with_earlier_calls(self, timeouts: int) -> None:
        """Raise if a call has timed out while this call was queued, or the waits would add up."""
        if self._timeouts > timeouts:
            raise self.timeout_error()


def _take(idle: list[Channel]) -> Channel | None:
    try:
        channel = idle.pop()
    except IndexError:
        return None
    # A socket of gevent works only in the native thread that has created it.
    if hasattr(channel.sock, "hub") and channel.thread != get_native_id():
        return None
    return channel


def exchange(channel: Channel, request: bytes, ticks: int, deadline: float = math.inf) -> list[Any]:
    """Send `request`, and return the final response, or the last sign of life at `deadline`.

    Raises:
        SilenceError: The agent has made no progress for `ticks`.
        ConnectionError: The agent has exited.
    """
    unsent = memoryview(request)
    silent_ticks = 0
    while silent_ticks < ticks:
        try:
            if unsent:
                unsent = _send(channel, unsent)
            elif _handle_response(response := channel.receive()) or monotonic() > deadline:
                return response
            silent_ticks = 0
        except TimeoutError as error:
            # A signal handler of the application may raise this class too.
            if error.args != ("timed out",):
                raise
            silent_ticks += 1
    raise SilenceError


async def exchange_async(channel: Channel, request: bytes, ticks: int) -> list[Any]:
    """Send `request` like `exchange`, without blocking the event loop."""
    channel.sock.settimeout(0)
    unsent = _send_without_blocking(channel, memoryview(request))
    silent_ticks = 0
    while silent_ticks < ticks:
        await event_loops.wait_for_socket(
            channel.sock.fileno(), TICK_SECONDS, is_sending=bool(unsent)
        )
        try:
            if unsent:
                unsent = _send(channel, unsent)
            else:
                channel.feed(channel.read())
            silent_ticks = 0
        except BlockingIOError:
            silent_ticks += 1
        while (response := channel.take_message()) is not None:
            if _handle_response(response):
                channel.sock.settimeout(TICK_SECONDS)
                return response
    raise SilenceError


def _send_without_blocking(channel: Channel, unsent: memoryview) -> memoryview:
    with suppress(BlockingIOError):
        return _send(channel, unsent)
    return unsent


def _send(channel: Channel, unsent: memoryview) -> memoryview:
    """Send a part of a request, and return the rest."""
    try:
        return unsent[channel.sock.send(unsent, SEND_FLAGS) :]
    except ConnectionError:
        # The warnings that the agent has sent before its exit may give the reason.
        with suppress(OSError):
            while not _handle_response(channel.receive()):
                pass
        raise NotAppliedError from None


def _handle_response(response: list[Any]) -> bool:
    """Log the warnings in `response`, and return whether it ends the call.

    Raises:
        NotAppliedError: The agent is exiting.
    """
    status, _value, warnings = response
    for level, text, event, fields in warnings:
        enabled_log().log(level, "coterie host agent: %s", text, extra=log_event(event, **fields))
    if status == Status.CLOSING:
        raise NotAppliedError
    return bool(status != Status.WORKING)


def unwrap(response: list[Any]) -> Any:
    """Return the result in a final `response`, or raise its error."""
    status, value, _warnings = response
    if status == Status.ERROR:
        raise decode_error(*value)
    return value
