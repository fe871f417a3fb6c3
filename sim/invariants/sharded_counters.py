"""Checks the atomic increments of sharded maps, from their results alone.

Each increment of a counter adds a different power of four. The digits of a result in base four
therefore show how often each increment has been applied.

For example, three increments add 1, 4 and 16. The total 17 is 101 in base four, so the second
increment is missing. The total 25 is 121, so the second increment was applied twice.

The executor of a key applies its increments in order. After a membership change or a timeout, a key
can briefly have two executors, which may overwrite each other's increments.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report, Rule
from coterie.sim.invariants.peer_state import current_peers
from coterie.sim.invariants.sharding.writes import shard_key_of

MAX_INCREMENTS = 31
"""The number of increments that fit in one 64-bit counter. Further increments use a new key."""

MAX_UNDISTURBED_NS = SECOND
"""An increment that takes longer may have been sent to a second executor (SHARD-2)."""

MAX_LATE_EFFECT_NS = 10 * SECOND
"""How long after it has finished a slow increment can still take effect: one timeout."""


@dataclass(frozen=True, slots=True)
class Increment:
    """One increment of a counter."""

    key: str
    digit: int
    started_at: int
    membership: object
    """The state of the membership at the start, or None if the membership was not stable."""
    predecessors: tuple[Increment, ...]
    """The increments of the counter that had been acknowledged at the start."""

    @property
    def amount(self) -> int:
        """The number that the increment adds."""
        return 1 << (2 * self.digit)


class ShardedCounterChecker:
    """Checks that increments apply at most once, and are atomic while membership is stable."""

    def __init__(self, hosts: Sequence[Host], report: Report) -> None:
        self._hosts = hosts
        self._report = report
        self._started_counts: Counter[str] = Counter()
        self._acked: dict[str, list[Increment]] = {}
        self._slow_finished_at: dict[str, int] = {}
        """When each key last had an increment that was pending beyond `MAX_UNDISTURBED_NS`."""
        self._pending: dict[str, set[int]] = {}
        """The start times of the unacknowledged increments of each key."""

    def on_started(self, name: str, now: int) -> Increment:
        """Record the start of an increment of the counter `name`, and return its record."""
        generation, digit = divmod(self._started_counts[name], MAX_INCREMENTS)
        self._started_counts[name] += 1
        key = f"{name}/{generation}"
        self._pending.setdefault(key, set()).add(now)
        predecessors = tuple(self._acked.get(key, ()))
        return Increment(key, digit, now, self._membership_state(key), predecessors)

    def on_finished(self, increment: Increment, now: int) -> None:
        """Record that an increment has returned, even if it found no counter."""
        pending = self._pending[increment.key]
        if now - min(pending, default=now) > MAX_UNDISTURBED_NS:
            self._slow_finished_at[increment.key] = now
        pending.discard(increment.started_at)

    def on_result(self, host: Host, increment: Increment, total: int, now: int) -> None:
        """Check the `total` that an increment has returned."""
        self._report.checked(Rule.ATOMIC_INCREMENT)
        key = increment.key
        digits = [total // 4**digit % 4 for digit in range(MAX_INCREMENTS)]
        if max(digits) > 1:
            detail = f"increment {digits.index(max(digits))} of {key!r} was applied more than once"
            self._report(Rule.ATOMIC_INCREMENT, host.name, now, detail)
        self.on_finished(increment, now)
        membership = self._membership_state(key)
        for earlier in (*increment.predecessors, increment):
            slow_at = self._slow_finished_at.get(key)
            is_disturbed = slow_at is not None and earlier.started_at < slow_at + MAX_LATE_EFFECT_NS
            is_stable = membership is not None and earlier.membership == membership
            if is_stable and not is_disturbed and not digits[earlier.digit]:
                detail = f"increment {earlier.digit} of {key!r} was lost under stable membership"
                self._report(Rule.ATOMIC_INCREMENT, host.name, now, detail)
        self._acked.setdefault(key, []).append(increment)

    def _membership_state(self, key: str) -> object:
        """Return a value that changes with any change in membership, or None during a change."""
        peers = current_peers(self._hosts)
        if len(peers) < len(self._hosts):
            return None
        shard, _ = shard_key_of(key)
        views = set()
        for peer in peers:
            placement = peer.components.placement
            placement.refresh()
            if sum(map(placement.is_alive, placement.running)) < len(peers):
                return None
            views.add((placement.participants_hash, *placement.preference_list(shard)))
        if len(views) != 1:
            return None
        return views, [peer.components.placement.version for peer in peers]
