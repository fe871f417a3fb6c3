"""Expires entries that have a TTL. Every member does so independently, without any messages.

`coterie.crdt.core.expiry` defines the rules, and `coterie.gossip.clock` provides the time.
This module runs the timer. It works in slices, so even a million entries that expire together block
the member for only a few milliseconds at a time.

An expired write is hidden from readers at once, but is still replicated, and reappears if the clock
moves back. Dropping it deletes it for good, and leaves only its dot. A member whose clock is a day
ahead must not drop the write: it would replicate the dot alone, and the receivers would treat the
write as removed. A drop therefore waits until `ClusterClock` has confirmed the time.

After a jump of its clock or a sleep of its host, a process corrects its own earlier writes: it
rewrites them with expiry times that give the intended TTL.

A hidden key moves through up to three queues, and leaves them as soon as its writes can be dropped:

1. `newly_expired`: the writes are dropped if the time is confirmed and all members have them.
2. `_retained`: the writes stay for a while, for the members that lack them.
3. `_unconfirmed`: only the confirmation is missing, and is checked periodically.

These waits last up to a minute, so a process that lives for a few seconds would free nothing. The
writes that a process inherits, from its disk or while it catches up, therefore take a shortcut.
They need no grace period once they have expired by the clock of every running member, and their
retention counts from their expiry time.

Expiry times are on the cluster's wall clock, whereas `now` is on the monotonic clock of the timers.
`store.expiries.deadlines` has the next expiry time of each key.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from coterie.crdt import CausalContext, Store
from coterie.crdt.core.clock import MAX_TIMESTAMP
from coterie.crdt.core.context import Dot
from coterie.crdt.core.expiry import EXPIRY_UNIT_NS
from coterie.crdt.core.fragment import Payload, dot_of
from coterie.crdt.core.values import is_expiring
from coterie.gossip.clock.clock_estimates import MIN_CLOCK_STEP_NS
from coterie.gossip.clock.cluster_clock import CORRECTION_PERIOD_NS, ClusterClock
from coterie.gossip.support.timers import Timers
from coterie.gossip.support.work_pacer import WorkPacer
from coterie.gossip.timing import MILLISECOND, SECOND

MAX_EXPIRED_KEYS_PER_SLICE = 200
"""Maximum number of keys to process in one slice, which takes a few milliseconds."""

EXPIRED_RETENTION_NS = 60 * SECOND
"""How long an expired write is retained for members that may be missing it.

This equals the maximum drift of a clock that other members follow. Afterwards, only the write's dot
is replicated. It is also the interval between checks of whether an expiry is confirmed.
"""

MAX_RETAINED_KEYS = 10_000
"""Beyond this many keys, the retention of the oldest ends early. A minute's worth of short-lived
entries could otherwise take many times the memory of the live entries.
"""

CLOCK_CHECK_INTERVAL_NS = SECOND
"""Interval between clock readings. A long gap between readings is interpreted as a host sleep."""

CORRECTION_DELAY_NS = 3 * SECOND
"""Delay from a clock step to the correction, while other members may contradict the new time."""

OVERDUE_THRESHOLD_NS = 2 * MIN_CLOCK_STEP_NS
"""An entry that arrives expired by more than this may come from a writer whose clock is behind."""

OVERDUE_GRACE_NS = CORRECTION_PERIOD_NS
"""How long the writer of an overdue entry has to check its clock and correct the entry."""


class ExpiryBounds(NamedTuple):
    """The times up to which writes have certainly expired.

    A process keeps its own writes consistent with its time, even if that time is wrong, so only the
    writes of other processes need a majority of the clocks.
    """

    own: int
    foreign: int

    def at_most(self, time: int) -> ExpiryBounds:
        return ExpiryBounds(min(self.own, time), min(self.foreign, time))


NOTHING_EXPIRED = ExpiryBounds(0, 0)


class RetainedKey(NamedTuple):
    key: bytes
    due_at: int
    grace_until: int
    """The retention does not end before this time, however many keys are retained."""


class EntryExpiry:
    """Hides and drops the expired entries of the local store."""

    def __init__(self, timers: Timers, store: Store, clock: ClusterClock, pacer: WorkPacer) -> None:
        self._pacer = pacer
        self._timers = timers.scope(EntryExpiry)
        self._store = store
        self._clock = clock
        self._handled_steps = clock.steps
        """The clock steps that `_on_clock_step` has seen. Each step replaces `clock.steps`."""
        self._next_clock_check = 0
        self._scheduled_expiry: int | None = None
        """The expiry time for which the timer is set."""
        self._retained: deque[RetainedKey] = deque()
        """The keys whose writes could not be dropped when they expired, oldest first."""
        self._unconfirmed: deque[tuple[int, bytes]] = deque()
        """The keys that have outlasted their retention, as (time of the next check, key)."""
        self._untrusted_writes = store.context.copy()
        """The writes made before the last start or host sleep. The clock may have been set since,
        so they are dropped only up to the trusted time.
        """
        self._inherited_writes = CausalContext()
        """The writes that this process had when it became ready."""
        self._is_verifying = False
        self.on_verified: Callable[[int], None] = lambda _: None
        """Called when no member can correct the inherited writes any more."""
        self._keys_to_correct: list[bytes] = []
        """Keys whose expiry times may need to be corrected."""
        self._slept_after = 0
        """The counter of the last local update before the host may have slept."""
        self._grace_until = 0
        """Until this time, newly expired keys are retained; see `OVERDUE_GRACE_NS`."""
        self._needs_confirmation = False
        """Whether some expiry has to be moved earlier once a majority confirms the time."""
        self._announced_steps = clock.steps
        """The clock steps for which `on_clock_change` has been called."""
        self.on_clock_change: Callable[[int], None] = lambda _: None
        """Called after a clock step and before a correction. Set by the expiry of whole values."""
        self.before_drop: Callable[[bytes], None] = lambda _: None
        """Called with a key before its expired writes are dropped. The callback may write."""

    def reschedule(self, now: int) -> None:
        """Reschedule the expiry timer if the next expiry has changed or the clock was stepped."""
        expiries = self._store.expiries
        if self._is_verifying and self._clock.is_verified:
            self._on_verified(now)
        if now >= self._next_clock_check:
            self._next_clock_check = now + CLOCK_CHECK_INTERVAL_NS
            self._clock.refresh()
            if self._needs_confirmation and self._clock.is_confirmed:
                self._timers.set("correct", now, self.correct_writes)
            if self._clock.steps is not self._announced_steps:
                self._announced_steps = self._clock.steps
                self.on_clock_change(now)
        if expiries.deadlines or expiries.hidden:
            if self._clock.steps is not self._handled_steps:
                self._on_clock_step(now)
            elif expiries.deadlines and expiries.next_expiry_ns != self._scheduled_expiry:
                # An entry that is already long expired when it arrives may come from a slow clock.
                # Delay the drops, so that its writer can correct the expiry time.
                overdue_before = self._clock() - OVERDUE_THRESHOLD_NS
                next_expiry = expiries.next_expiry_ns or 0
                is_new = next_expiry < (self._scheduled_expiry or MAX_TIMESTAMP)
                if is_new and next_expiry < overdue_before:
                    self._grace_until = now + OVERDUE_GRACE_NS
                self._set_timer(now)

    def on_verifying(self) -> None:
        """Record the inherited writes, just before the call of `ClusterClock.verify`."""
        self._inherited_writes = self._store.context.copy()
        self._is_verifying = True

    def _on_verified(self, now: int) -> None:
        """Try again to drop the keys that expired before the time could be confirmed."""
        self._is_verifying = False
        waiting = [each.key for each in self._retained] + [key for _, key in self._unconfirmed]
        self._store.queues.newly_expired.update(dict.fromkeys(waiting))
        self._retained.clear()
        self._unconfirmed.clear()
        self._set_timer(now)
        self.on_verified(now)

    def is_beyond_correction(self, expires_at: int, write: Dot) -> bool:
        """Return whether `write` is inherited, and `expires_at` has passed for its writer too."""
        return expires_at <= self._clock.verified_time() and write in self._inherited_writes

    def _on_clock_step(self, now: int) -> None:
        """Schedule an expiry pass and a correction after a clock step or a host sleep."""
        last_handled = self._handled_steps[-1].number if self._handled_steps else 0
        self._handled_steps = self._clock.steps
        steps = [step for step in self._clock.steps if step.number > last_handled]
        if any(step.slept for step in steps):
            self._untrusted_writes = self._store.context.copy()
        if any(step.may_have_slept for step in steps):
            self._slept_after = self._store.committed_counter
        self._timers.set("expire", now + MILLISECOND, self.expire_slice)
        self._timers.set("correct", now + CORRECTION_DELAY_NS, self.correct_writes)

    def list_deadlines(self, now: int) -> list[int]:
        """Return when the next keys expire, and when the next retention ends."""
        deadlines = [now] if self._store.queues.newly_expired else []
        if (expires_at := self._store.expiries.next_expiry_ns) is not None:
            deadlines.append(now + expires_at - self._clock())
        if self._retained:
            deadlines.append(self._first_retention_end())
        return deadlines

    def _set_timer(self, now: int) -> None:
        self._scheduled_expiry = self._store.expiries.next_expiry_ns
        deadlines = self.list_deadlines(now)
        if self._unconfirmed:
            check_at, _ = self._unconfirmed[0]
            deadlines.append(check_at)
        # Wait at least a millisecond, so that other work gets a turn.
        if deadlines:
            self._timers.set("expire", max(now + MILLISECOND, min(deadlines)), self.expire_slice)

    def expire_slice(self, now: int) -> None:
        """Hide and drop as many expired keys as the pacer allows."""
        self._clock.refresh()
        # After a host sleep, this timer may fire before `reschedule` has noticed the clock change.
        if self._clock.steps is not self._handled_steps:
            self._on_clock_step(now)
            return
        store = self._store
        max_keys = MAX_EXPIRED_KEYS_PER_SLICE * self._pacer.slices
        store.expiries.hide(max_keys)
        # Keep the index up to date, or the next read would have to process all hidden keys.
        store.key_index.advance()
        # Drop nothing until the writer of an entry has had time to correct its expiry.
        current = self._bounds()
        bounds = NOTHING_EXPIRED if "correct" in self._timers else current
        new_bounds = NOTHING_EXPIRED if now < self._grace_until else bounds
        for _ in range(min(max_keys, len(store.queues.newly_expired))):
            key, _ = store.queues.newly_expired.popitem()
            if not (
                self._drop(key, new_bounds, include_unstable=False)
                or self._drop_inherited(key, current)
            ):
                self._retained.append(
                    RetainedKey(key, now + EXPIRED_RETENTION_NS, self._grace_until)
                )
        for _ in range(max_keys):
            if self._retained and self._first_retention_end() <= now:
                key = self._retained.popleft().key
            elif self._unconfirmed and self._unconfirmed[0][0] <= now:
                _, key = self._unconfirmed.popleft()
            else:
                break
            if not self._drop(key, bounds, include_unstable=True):
                self._unconfirmed.append((now + EXPIRED_RETENTION_NS, key))
        self._set_timer(now)

    def _drop_inherited(self, key: bytes, bounds: ExpiryBounds) -> bool:
        """Drop the expired writes of `key` without waiting, if all its writes are inherited."""
        writes = map(dot_of, self._store.entries.get(key, ()))
        if not self._clock.is_verified or not all(w in self._inherited_writes for w in writes):
            return False
        bounds = bounds.at_most(self._clock.verified_time())
        after_retention = ExpiryBounds(*(bound - EXPIRED_RETENTION_NS for bound in bounds))
        return self._drop(key, bounds, include_unstable=False) or self._drop(
            key, after_retention, include_unstable=True
        )

    def _first_retention_end(self) -> int:
        first = self._retained[0]
        return first.grace_until if len(self._retained) > MAX_RETAINED_KEYS else first.due_at

    def has_expired(self, expires_at: int, write: Dot) -> bool:
        """Return whether the time `expires_at`, which was set by `write`, has certainly passed."""
        return expires_at <= self._bound_for(write, self._bounds())

    def _bound_for(self, write: Dot, bounds: ExpiryBounds) -> int:
        """Return the time that has certainly passed, as far as `write` is concerned."""
        bound = bounds.own if self._is_own(write) else bounds.foreign
        return min(bound, self._clock.trusted_time()) if write in self._untrusted_writes else bound

    def _is_own(self, write: Dot) -> bool:
        """Return whether this process made `write`, and its uptime has been reliable since."""
        replica, counter = write
        if replica != self._store.replica or counter <= self._slept_after:
            return False
        # `_slept_after` is updated only while the store has entries with a TTL.
        return not self._clock.may_have_slept_since(counter)

    def _bounds(self) -> ExpiryBounds:
        """Return the current bounds. `_bound_for` lowers them for `_untrusted_writes`."""
        if self._untrusted_writes and self._clock.is_trusted:
            self._untrusted_writes = CausalContext()
        return ExpiryBounds(self._clock.conservative_time(), self._clock.confirmed_time())

    def _drop(self, key: bytes, bounds: ExpiryBounds, *, include_unstable: bool) -> bool:
        """Drop the expired writes of `key` if possible, and return whether none remain."""
        store = self._store
        self.before_drop(key)
        writes = store.entries.get(key, ())
        certain = min([self._bound_for(dot_of(write), bounds) for write in writes], default=0)
        return store.drop_expired(key, include_unstable=include_unstable, confirmed_ns=certain)

    # Correcting local writes made under a wrong clock.

    @property
    def is_time_confirmed(self) -> bool:
        return self._clock.is_confirmed

    @property
    def has_clock_steps(self) -> bool:
        return bool(self._clock.steps)

    def correct_writes(self, now: int) -> None:
        """Start correcting the expiry of the writes that this process made before a clock step."""
        self._needs_confirmation = False
        if self._clock.steps:
            self.on_clock_change(now)
            self._keys_to_correct = list(
                {**self._store.expiries.deadlines, **self._store.expiries.hidden}
            )
            self._correct_slice(now)

    def correction(self, write: Dot) -> int:
        """Return how far to move the expiry that `write` has set, in nanoseconds.

        The result is 0 while the correction waits for a majority to confirm the time.
        """
        replica, counter = write
        if replica != self._store.replica:
            return 0
        offset = self._clock.correction(self._clock.steps_since(counter))
        self._needs_confirmation |= offset is None
        return offset or 0

    def _correct_slice(self, now: int) -> None:
        """Rewrite the next slice of entries so that they live for their intended TTL.

        Only the winning write of each key is rewritten. It keeps its timestamp, so a later write by
        another member still wins.
        """
        store = self._store
        if store.frozen:
            return
        if not store.in_batch:
            writes: list[tuple[bytes, Payload, int]] = []
            for key in self._keys_to_correct[-MAX_EXPIRED_KEYS_PER_SLICE:]:
                if not (entry := store.entries.get(key)):
                    continue
                stamp, replica, counter, payload = entry[0]
                offset = self.correction((replica, counter))
                if offset and is_expiring(payload):
                    expires_at, content = payload
                    expires_at = max(0, expires_at + offset // EXPIRY_UNIT_NS)
                    store.schedule_expiry(key, expires_at)
                    writes.append((key, (expires_at, content), stamp))
            del self._keys_to_correct[-MAX_EXPIRED_KEYS_PER_SLICE:]
            if writes:
                with store.unlimited():
                    store.write_many(writes, ())
        if self._keys_to_correct:
            self._timers.set("correct", now + MILLISECOND, self._correct_slice)
