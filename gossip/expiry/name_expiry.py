"""Implements `Node.expire`, by applying the rules of `expired_names.py` at the right times.

Every member hides a name at its deadline: from a timer, or earlier if the application uses the name
first. The live member with the lowest name then removes the hidden writes, and the other members
step in if it does not. These delays only avoid duplicate work. If many names have expired, each
member removes the names whose deadlines it has set, so that it cannot outrun their removal.

The writes that expire are recorded in a replicated *cutoff*. Before they are removed, the cutoff
must be *confirmed*, because its time has certainly passed, and usually *stable*, because all
members have it. `ExpiredNames` takes these steps, and this module moves names through four queues:

    _changed     An update or an access has affected the name. `run_pending` schedules it again.
    _to_hide     The name waits for its deadline, or has *pending* keys to hide or reveal.
    _to_remove   The name has expired, and waits for its next step toward removal.
    _unstable    The next step waits until a causal context, the name's *barrier*, is stable.

`_to_hide` is ordered by cluster time, and `_to_remove` by the monotonic time `now`. Work is done in
short *slices*, and the *pacer* grants more slices per wakeup while many updates arrive. Release 0.5
ignores cutoffs, so `LegacyExpiry` drops the names instead while such a member is expected.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from itertools import chain
from typing import NamedTuple

from sortedcontainers import SortedList

from coterie.crdt import CrdtError, Store
from coterie.crdt.core.fragment import PAYLOAD, Write, dot_of
from coterie.crdt.core.keys import decode_key
from coterie.crdt.store.hidden_writes import HiddenName
from coterie.crdt.store.store import INTERNAL
from coterie.gossip.internal_maps import InternalMaps
from coterie.gossip.member import replica_name
from coterie.gossip.members.quorum import Quorum
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.persistence import Persistence
from coterie.gossip.timing import MILLISECOND, SECOND

from .check_timer import MAX_CHECK_INTERVAL_NS, TAKEOVER_DELAY_NS, CheckTimer
from .deadlines import (
    CUTOFFS_MAP,
    CUTOFFS_SECTION,
    DEADLINES_MAP,
    DEADLINES_SECTION,
    MARKERS_MAP,
    Deadlines,
    data_prefix,
    due_at,
)
from .entry_expiry import (
    MAX_EXPIRED_KEYS_PER_SLICE,
    OVERDUE_GRACE_NS,
    OVERDUE_THRESHOLD_NS,
    EntryExpiry,
)
from .expired_names import REPORT_PERIOD_NS, ExpiredName, ExpiredNames, Wait
from .expiry_races import ExpiryRaces
from .legacy_expiry import LegacyExpiry

TAKEOVER_DELAY_PER_ITEM_NS = 2 * MILLISECOND
"""Added to the delay for each expired name, and for each key of the name."""

MAX_NAMES_FOR_FIRST_MEMBER = 250
"""The member with the lowest name leaves further names to the writers of their deadlines."""

STABILITY_CHECK_INTERVAL_NS = 250 * MILLISECOND

MIN_RETRY_INTERVAL_NS = SECOND
MAX_RETRY_INTERVAL_NS = 60 * SECOND
"""The interval between attempts to confirm a deadline grows with the age of the deadline."""

KEYS_PER_NAME = 8
"""One step for a name takes about as long as the removal of this many keys."""

UPDATES_PER_NAME = 2 * KEYS_PER_NAME
"""What a new deadline counts for in the pacer, because removing a name takes several steps."""


class GracePeriod(NamedTuple):
    """The time before which this member does not confirm the latest cutoff of a name."""

    cutoff_time: int
    ends_at: int


class NameQueue:
    """Names, ordered by a time. Each name occurs at most once."""

    def __init__(self) -> None:
        self.times: dict[str, int] = {}
        self._sorted: SortedList[tuple[int, str]] = SortedList()

    def set(self, name: str, at: int | None) -> None:
        """Move `name` to the time `at`. None removes the name."""
        if self.times.get(name) != at:
            if name in self.times:
                self._sorted.remove((self.times.pop(name), name))
            if at is not None:
                self.times[name] = at
                self._sorted.add((at, name))

    def delay(self, now: int) -> int:
        """Return the time until the first name is due."""
        return self._sorted[0][0] - now if self.times else MAX_CHECK_INTERVAL_NS

    def pop_due(self, now: int) -> str | None:
        if self.delay(now) > 0:
            return None
        name: str = self._sorted.pop(0)[1]
        del self.times[name]
        return name


class ClusterDeadlineClock:
    """Compares deadlines with cluster time. See `DeadlineClock`."""

    def __init__(self, store: Store, expiry: EntryExpiry) -> None:
        self._now = store.clock.current_time
        self._expiry = expiry

    def time_left(self, deadline: Write) -> int:
        # Reading the clock may reveal a step, so it must precede the correction.
        left: int = deadline[PAYLOAD] * MILLISECOND - self._now()
        return left + self.correction(deadline) if self._expiry.has_clock_steps else left

    def correction(self, deadline: Write) -> int:
        return self._expiry.correction(dot_of(deadline)) if self._expiry.has_clock_steps else 0

    def has_certainly_passed(self, deadline: Write) -> bool:
        at = due_at(deadline) + max(0, self.correction(deadline))
        return self._expiry.has_expired(at, dot_of(deadline))

    def is_certainly_ahead(self, deadline: Write) -> bool:
        return self.time_left(deadline) > OVERDUE_THRESHOLD_NS and self._expiry.is_time_confirmed


class NameExpiry:
    """Hides and removes the names whose deadlines have passed.

    Args:
        is_behind: Returns whether this member is catching up, and may thus lack an extension.
    """

    def __init__(
        self,
        shared: PeerContext,
        store: Store,
        maps: InternalMaps,
        expiry: EntryExpiry,
        is_behind: Callable[[int], bool],
    ) -> None:
        self._shared = shared
        self._membership = shared.membership
        self._timer = CheckTimer(shared.timers.scope(NameExpiry), self._check)
        self._store = store
        self._hidden = store.hidden
        self._maps = maps
        self._expiry = expiry
        self._is_behind = is_behind
        self._quorum: Quorum
        self._clock = ClusterDeadlineClock(store, expiry)
        self._deadlines = Deadlines(store)
        self._names = ExpiredNames(store, self._clock)
        self._races = ExpiryRaces(shared.timers, store)
        self._legacy = LegacyExpiry(shared, store, maps, expiry, is_behind, self._on_passed)
        self.is_used = False
        """Whether any name has had a deadline. From then on, each step must call `run_pending`."""
        self._changed: dict[str, bool] = {}
        """The names to schedule again, each with whether an update has changed it. False means
        that the name needs no refresh, because only time has passed or it was just loaded.
        """
        self._known_after: dict[str, int] = {}
        """The local counter at the arrival of each upcoming deadline. `ExpiryRaces` uses it to tell
        whether a name has expired between a local write and the following call of `expire`.
        """
        self._to_hide = NameQueue()
        """The names with upcoming deadlines or with pending keys, by cluster time."""
        self._to_remove = NameQueue()
        """The expired names, by the time of their next step."""
        self._unstable: OrderedDict[str, None] = OrderedDict()
        """The expired names that wait for their barriers, oldest barrier first."""
        self._grace_periods: dict[str, GracePeriod] = {}
        self._names_to_correct: list[str] = []
        for name in (DEADLINES_MAP, CUTOFFS_MAP, MARKERS_MAP):
            maps.open(name.removeprefix(INTERNAL), self._on_changed)
        expiry.on_clock_change = self._on_clock_change
        self._names.on_passed = self._on_passed
        store.enable_deadlines(self._before_access, self._names.before_write, self._before_merge)

    def recover(self, quorum: Quorum, persistence: Persistence) -> None:
        """Start tracking the deadlines that were loaded from the disk."""
        self._quorum = quorum
        keys = self._store.queues.changed_internal_keys
        for section in (DEADLINES_SECTION, CUTOFFS_SECTION):
            for key in [key for key in keys if key.startswith(section)]:
                del keys[key]
                if isinstance(name := decode_key(key[len(section) :]), str):
                    self.is_used = True
                    self._changed[name] = False
        self._follow_members()
        for name in self._changed:
            self._names.recover(name, persistence.save_time())
        persistence.needs_save_time = lambda: self._names.expired

    # Calls by the application.

    def set(self, name: str, ttl: int | None) -> None:
        """Schedule `name` to expire in `ttl` nanoseconds. None cancels the expiry.

        Raises:
            KeyError: Nothing is stored under `name`.
            CrdtError: A batch is open.
        """
        if self._store.in_batch:
            if not self._store.has_batch_exited:
                raise CrdtError("cannot call expire in a batch; try: call it after the batch")
            self._store.abort_open_batch()
        if name in self._names.upcoming or self._hidden.names:
            self._before_access(name)
        if ttl is None and self._current(name) is not None:
            self._write(name, None)
        elif not self._store.has_name(name):
            # The name may have expired between the application's write and this call.
            if not self._races.is_race(name):
                raise KeyError(name)
        elif ttl is not None:
            self._write(name, self._store.clock.current_time() + ttl)

    def remaining(self, name: str) -> int | None:
        """Return the nanoseconds until the deadline of `name`, or None if it has no deadline."""
        deadline = self._current(name)
        if deadline is None:
            self._races.on_no_deadline(name)
            return None
        return max(0, self._clock.time_left(deadline))

    def drop_now(self, name: str) -> None:
        """Cancel the expiry of `name`, and delete its data. Raise `KeyError` if it has none."""
        if name.startswith(INTERNAL):
            raise KeyError(name)
        store, prefix = self._store, data_prefix(name)
        has_deadline = self._current(name) is not None
        visible, hidden = [*store.keys(prefix)], self._hidden.keys(prefix)
        store.remove(visible + hidden)
        if has_deadline or hidden:
            self._write(name, None)
        if not visible:
            raise KeyError(name)

    def _current(self, name: str) -> Write | None:
        """Hide `name` if it has expired, and return its deadline otherwise."""
        names = self._names
        if name in names.upcoming or name in names.expired or self._hidden.names:
            self._before_access(name)
        if name not in names.expired:
            return self._deadlines.current(name)
        return next(iter(names.upcoming.get(name, ())), None)

    def _write(self, name: str, at: int | None) -> None:
        if self._legacy.is_active:
            self._legacy.on_changed(name, is_local=True)
        if name not in self._known_after:
            self._shared.pacer.add_updates(UPDATES_PER_NAME)
        self._known_after[name] = self._store.last_counter
        self._changed[name] = True
        self._names.set_deadline(name, at)

    # Following the store.

    def _before_access(self, name: str) -> None:
        if (batch := self._store.open_batch) is not None:
            # For a batch, a name does not expire between two accesses.
            if name in batch.accessed_names and not batch.is_aborted:
                return
            batch.accessed_names.add(name)
        if self._names.is_stale(name):
            self._store.check_reader()
            self._changed.setdefault(name, False)
            self._names.refresh(name)
        if self._hidden.names:
            self._hidden.advance(data_prefix(name))

    def _before_merge(self, name: str) -> None:
        # After a pause, datagrams precede the timer, and may have writes from after the deadline.
        if self._names.is_stale(name):
            self._names.refresh(name)
            self._changed[name] = True
        elif (state := self._names.expired.get(name)) is not None:
            self._changed[name] = self._changed.get(name, False) or bool(state.unpublished)

    def _on_changed(self, name: str | bytes) -> None:
        if isinstance(name, str):
            self.is_used = self._changed[name] = True
            self._legacy.on_changed(name)

    def _on_passed(self, name: str) -> None:
        if name in self._known_after:
            self._races.on_expired(name, self._known_after.pop(name))

    def _follow_members(self) -> None:
        """Use the rules of release 0.5 exactly while a member of that release is expected."""
        names, legacy = self._names, self._legacy
        if legacy.follow_members(self._quorum.expects, chain(names.upcoming, self._changed)):
            names.creates_cutoffs = not legacy.is_active
            self._changed = dict.fromkeys(names.upcoming, False) | self._changed

    def run_pending(self, now: int) -> None:
        """Process the names that have changed in this step."""
        names = self._names
        self._follow_members()
        if self._legacy.is_active:
            self._legacy.run_pending(now)
        if self._changed:
            self._store.abort_open_batch()
            changed, self._changed = self._changed, {}
            for name, is_updated in changed.items():
                if is_updated and (name not in names.expired or names.is_stale(name)):
                    names.refresh(name)
                state = names.expired.get(name)
                # After a restart, `recover` treats all saved writes as expired if no cutoff is
                # stored. The local cutoff can thus wait until an update or another cutoff arrives.
                if state is not None and (is_updated or state.cutoffs_leaf):
                    self._publish(name)
                self._schedule(name, now)
            self._schedule_check(now)
        if self._races.unscheduled:
            self._races.run_pending(now)

    def _may_publish(self) -> bool:
        store = self._store
        # An observer that only reads must not become a writer.
        is_reader = self._membership.me.is_observer and not store.context.last(store.replica)
        return self._maps.is_open and not is_reader

    def _publish(self, name: str) -> None:
        if self._may_publish():
            self._names.publish(name)

    # Scheduling.

    def _schedule(self, name: str, now: int) -> None:
        """Put `name` in the queues that match its state."""
        store, state = self._store, self._names.expired.get(name)
        hidden = self._hidden.names.get(data_prefix(name)) if self._hidden.names else None
        hide_at = None
        if upcoming := self._names.upcoming.get(name):
            if name not in self._known_after:
                self._shared.pacer.add_updates(UPDATES_PER_NAME)
                self._known_after[name] = store.context.last(store.replica)
            hide_at = min([due_at(write) + self._clock.correction(write) for write in upcoming])
            # `LegacyExpiry` drops the name instead.
            if self._legacy.is_active and hide_at <= store.clock.current_time():
                hide_at = None
        else:
            self._known_after.pop(name, None)
        # Writes that arrive just after a deadline are hidden too, until `REPORT_PERIOD_NS` ends.
        if state is not None and state.hides_arrivals:
            ends_at = state.expired_at * MILLISECOND + REPORT_PERIOD_NS
            hide_at = min(ends_at, hide_at or ends_at)
        # Empty bounds mean that the name is being revealed.
        is_pending = hidden is not None and (hidden.pending or not hidden.bounds)
        self._to_hide.set(name, 0 if is_pending else hide_at)

        if state is None or self._membership.me.is_observer:
            self._to_remove.set(name, None)
            self._unstable.pop(name, None)
            self._grace_periods.pop(name, None)
        else:
            self._schedule_removal(name, state, hidden, now)

    def _schedule_removal(
        self, name: str, state: ExpiredName, hidden: HiddenName | None, now: int
    ) -> None:
        """Queue the next step toward removing `name`, and set the grace period of a new cutoff."""
        cutoff_time, ends_at = self._grace_periods.get(name, (None, now))
        if cutoff_time != state.expired_at:
            # The writer of an overdue deadline may have a slow clock, and needs time to correct it.
            if self._age(name) > OVERDUE_THRESHOLD_NS and state.expired_at in state.cutoffs:
                ends_at = now + OVERDUE_GRACE_NS
            self._grace_periods[name] = GracePeriod(state.expired_at, ends_at)
        if state.barrier is None:
            self._unstable.pop(name, None)
        latest = state.cutoffs.get(state.expired_at)
        if hidden and hidden.replaced_parts and latest and latest.is_irrevocable:
            # A merge has replaced expired parts of a counter. Only this member may know their
            # totals, so it must reset them itself.
            self._to_remove.set(name, now)
        elif name not in self._unstable:
            key_count = len(hidden.keys) + len(hidden.pending) if hidden else 0
            at = now + self._takeover_delay(name, key_count)
            self._to_remove.set(name, min(at, self._to_remove.times.get(name, at)))

    def _age(self, name: str) -> int:
        """Return the nanoseconds since `name` expired."""
        return self._store.clock.current_time() - self._names.expired[name].expired_at * MILLISECOND

    def _is_responsible(self, name: str) -> bool:
        """Return whether this member is the first to remove the expired `name`.

        Normally the member with the lowest name is responsible. If many names have expired, the
        writer of the deadline is responsible instead, provided that it is a running full member.
        """
        expired = self._names.expired
        if len(expired) > MAX_NAMES_FOR_FIRST_MEMBER and (
            cutoff := expired[name].cutoffs.get(expired[name].expired_at)
        ):
            writer, _ = dot_of(cutoff.deadline)
            if writer == self._store.replica:
                return True
            if self._membership.is_first():
                return all(
                    replica_name(other.extensions) != writer
                    for other in self._membership.full_others()
                )
        return self._membership.is_first()

    def _takeover_delay(self, name: str, keys: int = 0) -> int:
        if self._is_responsible(name):
            return 0
        return TAKEOVER_DELAY_NS + TAKEOVER_DELAY_PER_ITEM_NS * (len(self._names.expired) + keys)

    def _schedule_check(self, now: int) -> None:
        """Make sure that a check runs when the next work is due."""
        if self._store.frozen or not (self._store.timed_names or self._names_to_correct):
            return
        delay = min(
            self._to_hide.delay(self._store.clock.current_time()),
            self._to_remove.delay(now),
            STABILITY_CHECK_INTERVAL_NS if self._unstable else MAX_CHECK_INTERVAL_NS,
        )
        if self._names_to_correct or self._first_stable() is not None:
            delay = 0
        self._timer.run_within(delay, now)

    def _check(self, now: int) -> None:
        """Do the slices of work that the pacer allows."""
        # The queues must reflect the merges and writes that precede the timer in this step.
        self._maps.run_callbacks()
        self.run_pending(now)
        for _ in range(self._shared.pacer.slices if self._maps.is_open else 0):
            if self._store.key_index.advance():
                continue
            if self._names_to_correct:
                self._correct_slice()
            else:
                self._hide_slice(now)
                self._release_stable_names(now)
                self._remove_slice(now)
            if self._shared.pacer.slices > 1:
                self._maps.run_callbacks()
                self.run_pending(now)
        self._schedule_check(now)

    def _hide_slice(self, now: int) -> None:
        budget, time = MAX_EXPIRED_KEYS_PER_SLICE, self._store.clock.current_time()
        while budget > 0 and (name := self._to_hide.pop_due(time)) is not None:
            self._names.refresh(name)
            budget -= KEYS_PER_NAME + self._hidden.advance(data_prefix(name), budget)
            if name not in self._names.expired:
                # The name may just have been revealed, and then needs no more tracking.
                self._names.refresh(name)
            elif self._names.expired[name].cutoffs_leaf:
                self._publish(name)
            self._schedule(name, now)

    def _is_stable(self, name: str) -> bool:
        state = self._names.expired.get(name)
        if state is None or state.barrier is None:
            return False
        if not self._store.collector.declared_stable.covers(state.barrier):
            return False
        # Stability eventually ignores absent members. If they are the majority, it proves nothing.
        view = self._quorum.view
        return 2 * view.present > view.expected

    def _first_stable(self) -> str | None:
        name = next(iter(self._unstable), None)
        return name if name is not None and self._is_stable(name) else None

    def _release_stable_names(self, now: int) -> None:
        for _ in range(MAX_EXPIRED_KEYS_PER_SLICE):
            if (name := self._first_stable()) is None:
                break
            del self._unstable[name]
            self._to_remove.set(name, now + self._takeover_delay(name))
        store = self._store
        if (
            self._unstable
            and not store.log
            and not store.collector.declared_stable.covers(store.context)
        ):
            # Stability is computed only while the log has an update, so repeat a write.
            name = next(iter(self._unstable))
            store.write(*self._deadlines.cutoffs_write(name, self._deadlines.cutoffs(name)))

    def _remove_slice(self, now: int) -> None:
        """Advance the removal of the names that are due, and queue each for its next step."""
        budget, store, names = MAX_EXPIRED_KEYS_PER_SLICE, self._store, self._names
        while budget > 0 and (name := self._to_remove.pop_due(now)) is not None:
            budget -= KEYS_PER_NAME
            if names.is_stale(name):
                names.refresh(name)
                self._changed.setdefault(name, False)
            hidden = self._hidden.names.get(data_prefix(name))
            if name not in names.expired or (hidden and hidden.pending):
                self._changed.setdefault(name, False)
                continue
            grace = self._grace_periods[name]
            may_confirm = (
                grace.cutoff_time == names.expired[name].expired_at and now >= grace.ends_at
            )
            counter = store.context.last(store.replica)
            wait = names.advance(
                name,
                budget + KEYS_PER_NAME,
                may_confirm=may_confirm and not self._is_behind(now),
                is_stable=self._is_stable(name),
            )
            # Each key that the step has changed has used one value of the local counter.
            budget -= store.context.last(store.replica) - counter
            self._unstable.pop(name, None)
            if wait is Wait.STABILITY:
                self._unstable[name] = None
            elif wait is Wait.NEXT_SLICE:
                self._to_remove.set(
                    name, now if self._shared.pacer.slices > 1 else now + MILLISECOND
                )
            elif wait is Wait.CONFIRMATION:
                delay = min(max(MIN_RETRY_INTERVAL_NS, self._age(name) // 4), MAX_RETRY_INTERVAL_NS)
                self._to_remove.set(name, grace.ends_at if now < grace.ends_at else now + delay)

    # Leaving the cluster.

    def may_be_due(self) -> bool:
        """Return whether a name may be due under the rules of release 0.5.

        A leaving member must then catch up before it calls `remove_late_writes`.
        """
        return self._legacy.may_be_due()

    def remove_late_writes(self, now: int) -> None:
        """Record the expired writes that only this member may know, before the store is frozen."""
        if not (self.is_used and self._may_publish()):
            return
        self._maps.run_callbacks()
        self.run_pending(now)
        self._legacy.remove_late_writes(now)
        store, names = self._store, self._names
        soon = store.clock.current_time() + OVERDUE_THRESHOLD_NS
        while (name := self._to_hide.pop_due(soon)) is not None:
            names.refresh(name)
            self._changed.setdefault(name, False)
            for deadline in names.upcoming.get(name, ()) if names.creates_cutoffs else ():
                if due_at(deadline) <= soon:
                    names.publish_early(name, deadline)
                    names.refresh(name)
        for name in [name for name, state in names.expired.items() if state.unpublished]:
            self._publish(name)

    # Correcting local deadlines that were set under a wrong clock.

    def _on_clock_change(self, now: int) -> None:
        self._names_to_correct = [*self._store.timed_names.values()]
        self._schedule_check(now)

    def correct_writes(self) -> None:
        """Correct all deadlines that this process set before a clock step, before it leaves."""
        if self._expiry.has_clock_steps and not self._store.in_batch:
            self._names_to_correct = [*self._store.timed_names.values()]
            while self._names_to_correct:
                self._correct_slice()

    def _correct_slice(self) -> None:
        for name in self._names_to_correct[-MAX_EXPIRED_KEYS_PER_SLICE:]:
            deadline = self._deadlines.current(name)
            if deadline and (offset := self._clock.correction(deadline)):
                self._names.correct(name, deadline, offset)
                self._legacy.on_changed(name, is_local=True)
            # The new time may also reveal the name, or show that a cutoff is premature.
            self._on_changed(name)
        del self._names_to_correct[-MAX_EXPIRED_KEYS_PER_SLICE:]
