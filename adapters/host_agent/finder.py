"""Finds the agent that may serve this worker, and starts one if there is none.

A worker uses the agent of its own data directory. While the host's agent has another directory,
the worker starts none.

Each connection begins with the worker's `Launch` record, which describes how to start an agent with
the worker's settings. The agent uses it to replace itself when the settings change.

Every wait in this module is a loop over `polls`.
"""

import math
import time
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto
from typing import Any, NamedTuple

from coterie.adapters.host_agent import files
from coterie.adapters.host_agent.connections import (
    TICK_SECONDS,
    Connections,
    SilenceError,
    exchange,
    exchange_async,
    unwrap,
)
from coterie.adapters.host_agent.launch import (
    START_TIMEOUT_SECONDS,
    Announcement,
    Launch,
    enabled_log,
    reject_frozen_application,
)
from coterie.adapters.host_agent.location import check_data_dir, remedy_for_other_directory
from coterie.adapters.host_agent.protocol import (
    DESCRIBE,
    SEND_FLAGS,
    Channel,
    Command,
    encode,
    monotonic,
)
from coterie.adapters.host_agent.registration import RETRY_INTERVAL_SECONDS, Registration
from coterie.adapters.host_agent.service_files import SERVICE_WAIT_SECONDS, ServiceFiles
from coterie.adapters.host_agent.shared_memory import open_reader
from coterie.node.configuration.config import Config
from coterie.node.errors import NodeError, StartError
from coterie.node.logs.events import log_event

IMPORT_WAIT_TICKS = 3
"""How long an import waits for an agent that is unresponsive."""

STOP_SECONDS = 120.0
"""How long a service may take to stop. By default, systemd kills it after 90 s."""

MAKE_WAY_SECONDS = 10.0
"""How long a call waits for the agent of another data directory to exit."""

LAUNCH_RETRY_SECONDS = 2.0
"""How long calls repeat the error of an agent process that did not get as far as its socket."""


class Patience(NamedTuple):
    """How long a caller waits for the agent."""

    deadline: float
    """When to give up on an agent that is still starting."""
    ticks: int
    """How long an agent that was already running may stay silent."""
    waits_for_service: bool
    """Whether to wait for a service that is down, in order to start an agent if it stays down."""


class LaunchOutcome(Enum):
    """The result of an attempt to start an agent."""

    STARTED = auto()
    """This process has started an agent."""
    STARTING_ELSEWHERE = auto()
    """Another process holds the start lock, and is starting an agent."""
    ALREADY_RUNNING = auto()
    """An agent holds its lock, but does not listen. It is starting, exiting or frozen."""


class LaunchFailure(NamedTuple):
    """The error of an agent process, which calls repeat instead of starting another process."""

    error: NodeError
    retry_at: float


class AgentFinder:
    """Opens this worker's connections to its agent.

    Args:
        is_service: Whether this process is about to run the agent itself.
    """

    def __init__(
        self,
        config: Config,
        registration: Registration,
        connections: Connections,
        *,
        is_service: bool,
    ) -> None:
        self._config = config
        self._application = str(config.application)
        self._registration = registration
        self._connections = connections
        self._is_service = is_service
        self._created_at = time.time()
        self._launch_failure: LaunchFailure | None = None
        self.has_connected = False
        """Whether an agent has ever accepted this worker under its current user."""

    @property
    def _launch(self) -> Launch:
        return self._registration.launch

    # Looking, without any wait.

    def own_agent(self) -> Channel | None:
        """Connect to the agent of this worker's data directory, if it is listening."""
        return connect_to_agent(self._application, self._launch.data_dir)

    def host_agent(self) -> Channel | None:
        """Connect to the agent of this host, whatever its directory, if it is listening."""
        return connect_to_agent(self._application)

    def is_service_down(self) -> bool:
        """Return whether a service should be this worker's agent, and still has time to return."""
        if self._is_service or self.host_agent() is not None:
            return False
        service = ServiceFiles(self._application, self._launch.data_dir)
        return service.find_seconds_since_exit() < SERVICE_WAIT_SECONDS

    def _is_agent_lock_held(self) -> bool:
        locks = files.paths_for(self._application, files.AGENT_LOCK, self._launch.data_dir)
        return any(map(files.is_locked, locks))

    # Connecting.

    def connect(self, patience: Patience) -> Channel:
        """Return a new connection to an agent that has started. Start the agent if necessary."""
        ticks = patience.ticks
        for _ in polls(START_TIMEOUT_SECONDS, deadline=patience.deadline):
            if channel := self.find(ticks):
                if self._is_accepted(channel, ticks, patience.deadline):
                    return channel
                # An agent that exits instead of responding may have a successor.
                ticks = patience.ticks
            elif self.is_service_down():
                self._wait_for_service(patience)
            else:
                match self._start_agent():
                    case LaunchOutcome.STARTED | LaunchOutcome.STARTING_ELSEWHERE:
                        # A new agent may be slow, so even an import waits the usual time.
                        ticks = self._connections.ticks
                    case LaunchOutcome.ALREADY_RUNNING:
                        self._wait_for_lock_holder(ticks)
        raise StartError("the host agent has not started in time", remedy="repeat the call later")

    def find(self, ticks: int) -> Channel | None:
        """Connect to this worker's agent, or return None if the host has no agent.

        Raises:
            StartError: The agent of another directory has not made way in time.
        """
        data_dir = self._launch.data_dir
        other_dir = None
        for _ in polls(deadline=monotonic() + MAKE_WAY_SECONDS, interval=TICK_SECONDS / 4):
            if channel := self.own_agent():
                return channel
            check_data_dir(self._application, data_dir)
            if (other_dir := self._directory_of_host_agent(ticks)) is None:
                return None
            self.announce()
        raise StartError(
            f"the host agent of {self._application!r} uses another data directory",
            why=f"it has {other_dir}, and this process has {data_dir}",
            remedy=remedy_for_other_directory(str(other_dir), data_dir),
            # A container without the volume has the same path, and may exit.
            cause=None if other_dir == data_dir else "location",
        )

    def _directory_of_host_agent(self, ticks: int) -> str | None:
        """Return the data directory of the host's agent, or None if the host has no agent."""
        if (channel := self.host_agent()) is None:
            return None
        try:
            description = ask(channel, DESCRIBE, ticks)
        except SilenceError:
            raise self._connections.timeout_error() from None
        return None if description is None else str(description["data_dir"])

    def announce(self) -> None:
        """Tell a running agent how to start its successor."""
        if not self._is_service and (channel := self.host_agent()):
            with suppress(OSError):
                channel.sock.sendall(encode(Announcement(self._launch)), SEND_FLAGS)

    def _wait_for_service(self, patience: Patience) -> None:
        """Wait until the service listens again, or its time to return is over."""
        if not patience.waits_for_service:
            raise StartError("`coterie host-agent` is not running")
        enabled_log().warning(
            "waiting for the service `coterie host-agent`: %s",
            f"it is not running, and has up to {SERVICE_WAIT_SECONDS:g} s to return",
            extra=log_event("host_agent.waiting", "reason"),
        )
        for _ in polls():
            if not self.is_service_down() or self.own_agent():
                return

    def _wait_for_lock_holder(self, ticks: int) -> None:
        """Wait until the agent that holds the lock listens or exits. Raise if it is frozen."""
        for _ in polls(ticks * TICK_SECONDS):
            if self.own_agent() or self.host_agent() or not self._is_agent_lock_held():
                return
        raise self._connections.timeout_error()

    # The first request of a connection.

    def _is_accepted(self, channel: Channel, ticks: int, deadline: float) -> bool:
        """Send the `Launch` record, and return whether the agent has responded before any exit."""
        channel.on_descriptors = open_reader
        try:
            response = exchange(channel, encode(self._launch), ticks, deadline)
        except BaseException as error:  # noqa: BLE001  # raised again unless the agent has exited
            self._connections.on_failure(channel, error, may_retry=True)
            return False
        self._on_response(channel, response)
        return True

    async def is_accepted_async(self, channel: Channel) -> bool:
        """Send the `Launch` record like `_is_accepted`, without blocking the event loop."""
        channel.on_descriptors = open_reader
        try:
            response = await exchange_async(channel, encode(self._launch), self._connections.ticks)
        except BaseException as error:  # noqa: BLE001  # raised again unless the agent has exited
            self._connections.on_failure(channel, error, may_retry=True)
            return False
        self._on_response(channel, response)
        return True

    def _on_response(self, channel: Channel, response: list[Any]) -> None:
        """Raise the error in the response to the `Launch` record, if it has one."""
        unwrap(response)
        self.has_connected = True
        channel.on_descriptors = None

    # Starting an agent.

    def _start_agent(self) -> LaunchOutcome:
        failure = self._launch_failure
        if failure is not None and monotonic() < failure.retry_at:
            raise failure.error.with_traceback(None)
        start_lock = files.MirroredLock(self._application, files.START_LOCK)
        try:
            if not start_lock.acquire():
                return LaunchOutcome.STARTING_ELSEWHERE
            if self._is_agent_lock_held() or not self._run_agent_process():
                return LaunchOutcome.ALREADY_RUNNING
        finally:
            start_lock.release()
        if self.has_connected:
            enabled_log().warning(
                "the coterie host agent of %r had exited, and has been restarted",
                self._application,
                extra=log_event("host_agent.restarted", "application"),
            )
        return LaunchOutcome.STARTED

    def _run_agent_process(self) -> bool:
        """Start a process, and return whether it has become the agent."""
        stopped = files.seconds_since_touch(files.paths_of(self._application, files.STOPPED))
        may_be_stopping = stopped < min(STOP_SECONDS, time.time() - self._created_at)
        reject_frozen_application()
        self._launch.create_data_dir(self._config)
        try:
            return self._launch._replace(may_be_stopping=may_be_stopping).run()
        except NodeError as error:
            self._launch_failure = LaunchFailure(error, monotonic() + LAUNCH_RETRY_SECONDS)
            raise


def polls(
    seconds: float = math.inf,
    *,
    deadline: float = math.inf,
    interval: float = RETRY_INTERVAL_SECONDS,
) -> Iterator[None]:
    """Yield at once, and then after each `interval`, until one of the two limits is reached.

    Args:
        seconds: Limits the sum of the pauses. Use it to decide that the agent is stuck, because it
            excludes the time for which this process was frozen or busy.
        deadline: Limits the time by the clock. Use it if the caller itself is short of time.
    """
    paused = 0.0
    yield
    while paused < seconds and monotonic() < deadline:
        time.sleep(interval)
        paused += interval
        yield


def connect_to_agent(application: str, data_dir: str | None = None) -> Channel | None:
    """Connect to the agent of `data_dir`, or else to that of the host, if it is listening."""
    sock = files.connect(files.paths_of(application, files.SOCKET, data_dir), TICK_SECONDS)
    return None if sock is None else Channel(sock)


def ask(channel: Channel, command: str, ticks: int = IMPORT_WAIT_TICKS) -> Any:
    """Return the result of `command`, or None if the agent has exited."""
    with suppress(ConnectionError):
        return unwrap(exchange(channel, encode(Command(command)), ticks))
    return None
