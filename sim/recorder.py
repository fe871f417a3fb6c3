"""Records the events of a run with their causes, and tracks whether the run has had faults."""

from collections.abc import Sequence

from coterie.sim.environment.event_queue import SECOND, EventQueue, nanoseconds
from coterie.sim.environment.host import Host
from coterie.sim.environment.network import Faults, Network
from coterie.sim.environment.trace import NO_INDEX, Kind, Trace
from coterie.sim.invariants import Checkers

MAX_FAULT_FREE_DELAY_NS = SECOND // 20
"""The maximum latency of a fault-free network. Members may mistake higher latency for loss."""

RECOVERY_PROBE_INTERVALS = 5
"""The number of probe intervals after a fault until the cluster counts as undisturbed again."""


class Recorder:
    """Adds events to `trace`. Faults and actions are also reported to `checkers`."""

    def __init__(
        self,
        queue: EventQueue,
        trace: Trace,
        checkers: Checkers,
        network: Network,
        hosts: Sequence[Host],
    ) -> None:
        self._queue = queue
        self._trace = trace
        self._checkers = checkers
        self._network = network
        self._hosts = hosts
        self.cause = NO_INDEX
        """The log index of the current event, which is the cause of the events that follow."""
        self.is_fault_free = _is_reliable(network.faults)
        """Whether the run has been free of faults so far. Some invariants hold only then."""
        self.last_fault_at = 0

    def record(self, kind: Kind, host: Host, payload: bytes = b"", peer: int = NO_INDEX) -> int:
        """Record an event that the current event has caused, and return its log index."""
        return self._trace.record(self._queue.now, kind, host.index, peer, payload, self.cause)

    def record_action(self, host: Host, description: str, kind: Kind = Kind.SAY) -> None:
        """Record an application or operator action. Unlike `disturb`, this is not a fault."""
        now = self._queue.now
        self.cause = self._trace.record(now, kind, host.index, payload=description.encode())
        self._checkers.encryption.last_activity = now

    def disturb(
        self, kind: Kind, node: int = NO_INDEX, peer: int = NO_INDEX, payload: bytes = b""
    ) -> None:
        """Record a fault, and stop checking the invariants that hold only in fault-free runs."""
        self.is_fault_free = False
        self.last_fault_at = self._queue.now
        self._checkers.departures.on_fault()
        self.cause = self._trace.record(self._queue.now, kind, node, peer, payload)

    @property
    def is_undisturbed(self) -> bool:
        """Whether no fault is active and none has occurred for `RECOVERY_PROBE_INTERVALS`."""
        network = self._network
        if network.cuts or network.has_link_overrides or network.faults.silent:
            return False
        if any(host.paused or host.service_time_ns or host.clocks.drifts for host in self._hosts):
            return False
        recovery_ns = RECOVERY_PROBE_INTERVALS * self._hosts[0].timing.probe_interval
        return _is_reliable(network.faults) and self._queue.now - self.last_fault_at > recovery_ns


def _is_reliable(faults: Faults) -> bool:
    return not faults.has_faults and nanoseconds(faults.delay, "delay") <= MAX_FAULT_FREE_DELAY_NS
