"""The rules that decide which writes of a name have expired, and when they may be removed.

Suppose that members A and B hold a cart whose deadline is noon, and that A extends the deadline at
11:59 while B is cut off. The obvious design deletes the cart when a member's clock reaches noon. B
does so, and when the link returns, its delete destroys the cart that A has rightly kept. If B
waited for A instead, it would serve an expired cart, and a late delete would take new items too.

B therefore only *hides* the cart at noon, which can be undone. It records the writes that it holds
at that moment in a replicated *cutoff*, so later items are not affected. When A's extension
arrives, B shows the cart again. Writes are removed only once no extension can bring them back:

1. When a deadline passes on a member's clock, the member hides the writes that it holds, and adds
   them to the cutoff (`Cutoff.held`). No other writes expire.
2. If the deadline turns out to be extended or cancelled, or the clock to be wrong, the cutoff does
   not apply. It is *retracted*, and the writes are visible again.
3. Before its first write after the deadline, a process records where its expired writes end
   (`Cutoff.resumed`). The application has begun a new cart, so this makes the cutoff *final*: it
   replaces the deadline.
4. A cutoff is *confirmed* once its time has certainly passed, and a member that sees this cannot
   extend the deadline. When the confirmation is *stable*, that is, every member has it, all earlier
   extensions have arrived. This also makes the cutoff final.
5. A cutoff that is final and confirmed is *irrevocable*, and its writes are removed. The cutoff is
   removed once their removal is stable, or in the same batch if nothing else is left of the name.

A deadline is a `Write` whose payload is a time in milliseconds, which also identifies its cutoff.
Sets of writes are `Bounds`: the last counter of each replica. `test_expiry_model.py` checks the
rules. They need no timer; `name_expiry.py` decides which member applies them, and when.

Each name has two *leaves*, which are store keys with their concurrent writes: one for its deadlines
and one for its cutoffs. A deadline has two times. `write[STAMP]` says when it was made, in
nanoseconds, and `write[PAYLOAD]` says when it is due.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import chain
from typing import Protocol

from coterie.crdt import CausalContext, Store
from coterie.crdt.core.clock import MAX_TIMESTAMP
from coterie.crdt.core.context import MAX_COUNTER
from coterie.crdt.core.fragment import PAYLOAD, STAMP, Entry, NewWrite, Write
from coterie.crdt.store.hidden_writes import OTHER_REPLICAS, Bounds, bounds_of, is_covered
from coterie.gossip.cluster_clock import MIN_CLOCK_STEP_NS
from coterie.gossip.timing import MILLISECOND, SECOND

from .cutoffs import Cutoff, Cutoffs, decode_cutoffs, expired_writes, merge_cutoffs
from .deadlines import Deadlines, cutoffs_key, data_prefix, deadline_key, due_at, is_deadline

NOT_EXPIRED = -1

REPORT_PERIOD_NS = 10 * SECOND
"""For this long after a deadline, the cutoffs of other members may be incomplete, so a member also
hides the writes that arrive. This delays a new write at worst, and never removes one.
"""


class DeadlineClock(Protocol):
    """What a member knows about the time."""

    def time_left(self, deadline: Write) -> int:
        """Return the nanoseconds until `deadline` on the local clock, which may be wrong."""

    def correction(self, deadline: Write) -> int:
        """Return how far `deadline` must move, because this process set it with a wrong clock."""

    def has_certainly_passed(self, deadline: Write) -> bool: ...

    def is_certainly_ahead(self, deadline: Write) -> bool: ...


class Wait(Enum):
    """What the removal of an expired name needs next."""

    NOTHING = auto()
    NEXT_SLICE = auto()
    CONFIRMATION = auto()
    STABILITY = auto()


@dataclass(slots=True)
class ExpiredName:
    """The local state of a name that has cutoffs."""

    deadlines_leaf: Entry = ()
    cutoffs_leaf: Entry = ()
    """The two leaves of the store from which the other fields were derived."""
    unpublished: list[Cutoff] = field(default_factory=list)
    """What this member has yet to add to the stored cutoffs."""
    cutoffs: Cutoffs = field(default_factory=dict)
    """The stored and the unpublished cutoffs."""
    expired_at: int = NOT_EXPIRED
    """The time of the latest cutoff that applies. All earlier cutoffs apply too."""
    remaining: Entry = ()
    """The deadlines and cancellations that have not expired, latest first."""
    hides_arrivals: bool = False
    """Whether all writes of other replicas are hidden; see `REPORT_PERIOD_NS`."""
    barrier: CausalContext | None = None
    """The updates that must be stable before the next step. None after `cutoffs` has changed."""

    def consume_deadlines(self, passed: set[int], stored: Cutoffs) -> None:
        """Advance `expired_at` over the leading deadlines in `remaining` that have `passed`."""
        while self.remaining and is_deadline(first := self.remaining[0]):
            time = first[PAYLOAD]
            if time not in passed:
                break
            # Without a cutoff, this member has learned of the deadline after it passed. Only the
            # earlier writes of the deadline's own replica are then known to precede it.
            if all(cutoff.time != time for cutoff in (*stored.values(), *self.unpublished)):
                self.unpublished.append(Cutoff(first, bounds_of([first])))
            self.expired_at = max(self.expired_at, time)
            # Concurrent deadlines that the cutoffs cover expire too. Any other one applies next.
            if others := self.remaining[1:]:
                cutoffs = merge_cutoffs([*stored.values(), *self.unpublished])
                bounds = expired_writes(cutoffs, self.expired_at)
                others = tuple(write for write in others if not is_covered(write, bounds))
            self.remaining = others


class ExpiredNames:
    """Applies the rules to one store."""

    def __init__(self, store: Store, clock: DeadlineClock) -> None:
        self._store = store
        self._clock = clock
        self._hidden = store.hidden
        self._deadlines = Deadlines(store)
        self.upcoming: dict[str, Entry] = {}
        """The deadlines that this member has learned in time, and that have not passed yet. The
        first one is in force, and any others belong to the cutoffs of members with faster clocks.
        """
        self.expired: dict[str, ExpiredName] = {}
        self.creates_cutoffs = True
        """False while the cluster has members that would ignore cutoffs."""
        self.on_passed: Callable[[str], None] = lambda _: None
        """Called when an upcoming deadline of a name passes."""

    # Hiding. These methods create no updates.

    def recover(self, name: str, saved_at: int | None = None) -> None:
        """Process a name that was loaded from the disk, before anything is merged.

        `saved_at` is the local time of the last commit, if it is known.
        """
        deadline = self._deadlines.current(name)
        cutoffs = self._deadlines.cutoffs(name)
        if deadline is not None and _was_saved_before(deadline, cutoffs, saved_at):
            self.upcoming[name] = (deadline,)
            self._store.timed_names[data_prefix(name)] = name
        if cutoffs:
            self.refresh(name)

    def is_stale(self, name: str) -> bool:
        """Return whether time or an update may have changed which writes of `name` are hidden."""
        for deadline in self.upcoming.get(name, ()):
            if self._clock.time_left(deadline) <= 0:
                return True
        state = self.expired.get(name)
        if state is None:
            return False
        if state.hides_arrivals and not self._should_hide_arrivals(state):
            return True
        latest = state.cutoffs.get(state.expired_at)
        is_rewound = latest is not None and not self._has_passed(latest.deadline, latest, state)
        leaves = state.deadlines_leaf, state.cutoffs_leaf
        return is_rewound or leaves != self._deadlines.leaves(name)

    def refresh(self, name: str) -> None:
        """Decide which writes of `name` are hidden. `HiddenWrites.advance` applies the result."""
        writes, stored = self._deadlines.leaves(name)
        prefix = data_prefix(name)
        upcoming = writes[:1] if writes and is_deadline(writes[0]) else ()
        dropped = self._dropped_by_old_member(name, writes)
        # Without a deadline or a cutoff, nothing is hidden. Otherwise the state is derived again,
        # unless the name has no cutoff and no deadline that has passed.
        if not writes and not stored and not dropped:
            self._hidden.set_bounds(prefix, {})
            self.expired.pop(name, None)
        elif stored or name in self.expired or (upcoming and self._clock.time_left(writes[0]) <= 0):
            state, upcoming = self._derive(name, writes, stored, dropped)
            bounds, replica = expired_writes(state.cutoffs, state.expired_at), self._store.replica
            state.hides_arrivals = self._should_hide_arrivals(state)
            if state.hides_arrivals:
                # Hide all writes of other replicas, but only the expired local writes.
                bounds = {OTHER_REPLICAS: MAX_COUNTER, replica: bounds.get(replica, 0)}
            self._hidden.set_bounds(prefix, bounds)
            if state.cutoffs or stored:
                self.expired[name] = state
            else:
                self.expired.pop(name, None)
        if upcoming:
            self.upcoming[name] = upcoming
        else:
            self.upcoming.pop(name, None)
        # The store reports accesses and merges only for the names that are registered with it.
        if upcoming or name in self.expired or prefix in self._hidden.names:
            self._store.timed_names[prefix] = name
        else:
            self._store.timed_names.pop(prefix, None)

    def _dropped_by_old_member(self, name: str, deadlines: Entry) -> list[Cutoff]:
        """Return the passed cutoffs whose name release 0.5 has dropped, and mark them irrevocable.

        That release removes the deadline, and leaves a marker with its timestamp. A member that
        missed the drop and returns after the upgrade must not mistake this for a cancellation.
        """
        state = self.expired.get(name)
        if state is None:
            return []
        passed = (cutoff for time, cutoff in state.cutoffs.items() if time <= state.expired_at)
        cutoffs = [cutoff for cutoff in passed if not cutoff.is_irrevocable] + state.unpublished
        marker = self._deadlines.marker(name) if cutoffs else 0
        return [
            cutoff._replace(is_confirmed=True, is_final=True)
            for cutoff in cutoffs
            if marker >= cutoff.deadline[STAMP] and cutoff.deadline not in deadlines
        ]

    def _derive(
        self, name: str, writes: Entry, cutoffs_leaf: Entry, dropped: list[Cutoff]
    ) -> tuple[ExpiredName, Entry]:
        """Return the new state of `name` and its upcoming deadlines, given its two leaves."""
        stored = decode_cutoffs(cutoffs_leaf)
        previous = self.expired.get(name) or ExpiredName()
        state = ExpiredName(writes, cutoffs_leaf, [*previous.unpublished], remaining=writes)
        awaited = self.upcoming.get(name, ())
        # The clock keeps running, so decide only once for each deadline.
        deadlines = (*filter(is_deadline, writes), *awaited, *(c.deadline for c in stored.values()))
        passed = {
            deadline[PAYLOAD]
            for deadline in {*deadlines}
            if self._has_passed(deadline, stored.get(deadline[PAYLOAD]), previous)
        }

        # Rule 1: a deadline that this member knew in time ends all the writes that it holds.
        for deadline in awaited:
            if deadline[PAYLOAD] in passed:
                state.unpublished.append(self._held_cutoff(name, deadline))
                self.on_passed(name)

        # Find the latest expiry among the deadlines, and the final cutoffs that have replaced one.
        state.consume_deadlines(passed, stored)
        upcoming = [*filter(is_deadline, state.remaining[:1])]
        for time, cutoff in stored.items():
            if cutoff.is_final and not _is_superseded(cutoff, writes):
                if time in passed:
                    state.expired_at = max(state.expired_at, time)
                else:
                    upcoming.append(cutoff.deadline)
        if dropped:
            state.expired_at = max(state.expired_at, *(cutoff.time for cutoff in dropped))
            state.unpublished = [*merge_cutoffs(state.unpublished + dropped).values()]

        # Rule 2: keep this member's own cutoffs only if they still apply.
        own = [cutoff for cutoff in state.unpublished if cutoff.time <= state.expired_at]
        state.cutoffs = merge_cutoffs([*stored.values(), *own]) if own else stored
        state.unpublished = own if state.cutoffs != stored else []

        if state.expired_at == previous.expired_at:
            state.hides_arrivals = previous.hides_arrivals
            if state.cutoffs == previous.cutoffs:
                state.barrier = previous.barrier
        return state, tuple(upcoming)

    def _should_hide_arrivals(self, state: ExpiredName) -> bool:
        """Return whether a write that arrives now was probably made before the deadline."""
        latest = state.cutoffs.get(state.expired_at)
        if latest is None:
            return False
        if latest.resumed.keys() - {self._store.replica}:
            # Another process has written after the deadline, and its writes must be visible.
            return False
        is_deadline_replaced = latest.is_final or bool(state.remaining)
        # A local write also makes the cutoff final, but must not reveal what was hidden until now.
        has_resumed_while_hiding = state.hides_arrivals and self._store.replica in latest.resumed
        if is_deadline_replaced and not has_resumed_while_hiding:
            return False
        return self._store.clock.current_time() < due_at(latest.deadline) + REPORT_PERIOD_NS

    def _has_passed(self, deadline: Write, cutoff: Cutoff | None, state: ExpiredName) -> bool:
        """Return whether `deadline` counts as passed, by a confirmation or by the local clock.

        While `creates_cutoffs` is false, a deadline passes only if it already has a cutoff.
        """
        if cutoff is not None and cutoff.is_confirmed:
            return True
        if deadline[PAYLOAD] == state.expired_at:
            # A small adjustment of the clock must not reveal the name again.
            return self._clock.time_left(deadline) <= MIN_CLOCK_STEP_NS
        return (self.creates_cutoffs or cutoff is not None) and self._clock.time_left(deadline) <= 0

    def _held_cutoff(self, name: str, deadline: Write) -> Cutoff:
        """Return a cutoff that covers everything that the store holds under `name`."""
        # The concurrent deadlines that have lost against `deadline` expire with it.
        writes = self._deadlines.writes(name)
        # The slices compare the timestamp and the dot, which decide the last writer.
        losers = [write for write in writes if write[:PAYLOAD] < deadline[:PAYLOAD]]
        held = chain(self._hidden.writes(data_prefix(name)), losers, [deadline])
        return Cutoff(deadline, bounds_of(held))

    # Updates by the application. `name` must have been refreshed.

    def before_write(self, name: str) -> None:
        """Keep the next local writes to `name` from expiring with a deadline that has passed."""
        if (state := self.expired.get(name)) is None:
            return
        latest, replica = state.cutoffs.get(state.expired_at), self._store.replica
        if latest is None or (latest.is_final and replica in latest.resumed):
            return
        # In a batch, `state` does not follow the store, because the batch may be rolled back.
        _, cutoffs_leaf = self._deadlines.leaves(name)
        if state.cutoffs_leaf == cutoffs_leaf:
            resumed = {replica: expired_writes(state.cutoffs, latest.time).get(replica, 0)}
            self._add(name, latest._replace(resumed=resumed, is_final=True))

    def set_deadline(self, name: str, at: int | None) -> None:
        """Replace the deadline of `name` with the time `at`. None cancels the deadline."""
        if name not in self.expired:
            written = self._deadlines.set(name, at)
            if at is not None:
                if name not in self.upcoming:
                    self._store.timed_names[data_prefix(name)] = name
                self.upcoming[name] = written
                return
        else:
            self.before_write(name)
            state = self.expired[name]
            final = [cutoff for cutoff in state.cutoffs.values() if cutoff.is_final]
            self._retract(name, [cutoff for cutoff in final if cutoff.time > state.expired_at])
            # A deadline must follow the latest cutoff, which protects the writes made since.
            earliest = (state.expired_at + 1) * MILLISECOND
            if at is not None and 0 < earliest - at <= MIN_CLOCK_STEP_NS:
                at = earliest
            # With an earlier timestamp, the write would look like an extension.
            self._deadlines.set(name, at, min(state.expired_at * MILLISECOND, MAX_TIMESTAMP))
        if not self._store.in_batch:
            self.refresh(name)

    # Updates by the protocol. `name` must have been refreshed, and no batch may be open.

    def publish(self, name: str) -> None:
        """Store this member's cutoffs of `name`, and retract those that are known to be wrong.

        `recover` relies on a call before a merge into `name` is saved, and on a call at the
        deadline if cutoffs are stored already.
        """
        if (state := self.expired.get(name)) is None:
            return
        # A cutoff that does not apply here is wrong if its time is certainly in the future, or if
        # its deadline was extended or cancelled in time.
        mistaken = [
            cutoff
            for cutoff in state.cutoffs.values()
            if cutoff.time > state.expired_at and not (cutoff.is_confirmed or cutoff.is_retracted)
            if self._clock.is_certainly_ahead(cutoff.deadline)
            or _is_superseded(cutoff, state.deadlines_leaf)
        ]
        if mistaken:
            self._retract(name, mistaken)
        elif state.unpublished:
            self._add(name)

    def correct(self, name: str, deadline: Write, offset: int) -> None:
        """Move `deadline`, which this process set with a wrong clock, by `offset` nanoseconds."""
        self.refresh(name)
        state = self.expired.get(name)
        self._deadlines.move(name, deadline, offset)
        if (
            state is not None
            and deadline not in state.remaining
            and self._clock.time_left(deadline) <= 0
        ):
            # The corrected deadline has passed too, and ends the same writes.
            held = expired_writes(state.cutoffs, state.expired_at)
            state.unpublished.append(Cutoff(self._deadlines.writes(name)[0], held))
        self.refresh(name)

    def publish_early(self, name: str, deadline: Write) -> None:
        """Store the cutoff of an upcoming `deadline`, because this process may not reach it."""
        self._deadlines.add_cutoff(name, self._held_cutoff(name, deadline))

    def advance(self, name: str, max_keys: int, *, may_confirm: bool, is_stable: bool) -> Wait:
        """Take the next step toward the removal of the expired writes and the cutoffs of `name`.

        Args:
            name: A name in `expired`, whose pending keys have been hidden.
            max_keys: The maximum number of keys to remove.
            may_confirm: Whether to confirm the cutoffs whose time has certainly passed.
            is_stable: Whether the name's `barrier` is stable.
        """
        state = self.expired[name]
        latest = state.cutoffs.get(state.expired_at)
        if is_stable and latest is not None and not latest.is_final:
            # Rule 4: every member has the confirmation, and no extension has arrived.
            if self._remove_whole_name(name, max_keys):
                return Wait.NOTHING
            self._add(name, latest._replace(is_final=True))
        elif is_stable:
            # Rule 5: remove any writes that are left, or else the cutoffs themselves.
            state.barrier = None
            if not self._remove(name, expired_writes(state.cutoffs, state.expired_at), max_keys):
                self._write(name, {}, state.remaining)
                self.refresh(name)
                return Wait.NOTHING
            return Wait.NEXT_SLICE
        elif may_confirm and (confirmed := [*self._newly_confirmed(state)]):
            self._add(name, *confirmed)
        self.publish(name)
        return self._remove_or_wait(name, max_keys) if name in self.expired else Wait.NOTHING

    def _remove_or_wait(self, name: str, max_keys: int) -> Wait:
        """Remove the writes of an irrevocable cutoff, and return what the next step needs."""
        state = self.expired[name]
        if removed := self._remove(name, self._removable_writes(state), max_keys):
            state.barrier = None
            if removed == max_keys:
                return Wait.NEXT_SLICE
        # Only the current and the upcoming cutoffs need a confirmation before they are removed.
        upcoming = {write[PAYLOAD] for write in self.upcoming.get(name, ())}
        for time, cutoff in state.cutoffs.items():
            is_relevant = time == state.expired_at or (time in upcoming and not cutoff.is_retracted)
            if is_relevant and not cutoff.is_confirmed:
                return Wait.CONFIRMATION
        state.barrier = state.barrier or self._store.context.copy()
        return Wait.STABILITY

    def _remove_whole_name(self, name: str, max_keys: int) -> bool:
        """Remove `name` with its stable cutoffs in one batch, if possible. Return whether it was.

        Cutoffs usually outlast their writes, or a member could lose them first and show the writes
        again. A batch prevents that too, and saves a round of updates.
        """
        state, prefix = self.expired[name], data_prefix(name)
        hidden = self._hidden.names.get(prefix)
        if state.remaining or name in self.upcoming or not hidden or len(hidden.keys) > max_keys:
            return False
        # Any other write may be one that a member is about to add to the cutoff.
        bounds = expired_writes(state.cutoffs, state.expired_at)
        if not all(is_covered(write, bounds) for write in self._hidden.writes(prefix)):
            return False
        self._store.remove([*hidden.keys, deadline_key(name), cutoffs_key(name)])
        self.refresh(name)
        return True

    def _newly_confirmed(self, state: ExpiredName) -> Iterable[Cutoff]:
        for time, cutoff in state.cutoffs.items():
            is_candidate = time <= state.expired_at and not cutoff.is_confirmed
            if is_candidate and self._clock.has_certainly_passed(cutoff.deadline):
                yield cutoff._replace(is_confirmed=True)

    def _removable_writes(self, state: ExpiredName) -> Bounds:
        """Return the bounds of the writes that can be removed without waiting for stability."""
        first = next(iter(state.cutoffs.values()), None)
        if first is None or not first.is_irrevocable:
            return {}
        # Stop at the first missing update of each replica. That update may have set `resumed`,
        # which would exempt the writes after it.
        seen = self._store.context.seen
        return {replica: min(last, seen(replica)) for replica, last in first.held.items()}

    def _remove(self, name: str, bounds: Bounds, max_keys: int) -> int:
        """Remove hidden writes within `bounds`, and return the number of keys that changed."""
        removal = self._hidden.take_removal(data_prefix(name), bounds, max_keys)
        if removal.kept:
            self._store.remove_hidden(removal)
        return len(removal.kept)

    # Writing the cutoffs.

    def _add(self, name: str, *cutoffs: Cutoff) -> None:
        """Store the known cutoffs together with `cutoffs`. A final cutoff removes its deadline."""
        state = self.expired[name]
        merged = merge_cutoffs([*state.cutoffs.values(), *cutoffs])
        latest = merged.get(state.expired_at)
        deadlines = (
            state.remaining if latest is not None and latest.is_final else state.deadlines_leaf
        )
        self._write(name, merged, deadlines)
        if not self._store.in_batch:
            # The same writes have expired, so a full refresh is not needed.
            state.cutoffs, state.unpublished, state.barrier = merged, [], None
            state.deadlines_leaf, state.cutoffs_leaf = self._deadlines.leaves(name)
            if state.remaining:
                self.refresh(name)

    def _retract(self, name: str, mistaken: list[Cutoff]) -> None:
        """Retract the `mistaken` cutoffs, and restore a deadline that they have replaced."""
        if not mistaken:
            return
        deadlines = self._deadlines.writes(name)
        if not deadlines and (final := [cutoff for cutoff in mistaken if cutoff.is_final]):
            stamp, replica, counter, _ = deadline = final[-1].deadline
            at = max(0, due_at(deadline) + self._clock.correction(deadline))
            deadlines = ((stamp, replica, counter, at // MILLISECOND),)
        cutoffs = [*self._deadlines.cutoffs(name).values(), *self.expired[name].unpublished]
        retracted = {cutoff.time: cutoff.retract() for cutoff in mistaken}
        self._write(name, merge_cutoffs(cutoffs) | retracted, deadlines)
        if not self._store.in_batch:
            self.refresh(name)

    def _write(self, name: str, cutoffs: Cutoffs, deadlines: Entry) -> None:
        """Replace the cutoffs and the deadlines of `name` atomically."""
        writes: list[NewWrite] = [self._deadlines.cutoffs_write(name, cutoffs)] if cutoffs else []
        removals = [] if cutoffs else [cutoffs_key(name)]
        if deadlines != self._deadlines.writes(name):
            if deadlines:
                writes.append((deadline_key(name), deadlines[0][PAYLOAD], deadlines[0][STAMP]))
            else:
                removals.append(deadline_key(name))
        if len(writes) == 1 and not removals:
            self._store.write(*writes[0])
        else:
            self._store.write_many(writes, removals, as_batch=True)


def _was_saved_before(deadline: Write, cutoffs: Cutoffs, saved_at: int | None) -> bool:
    """Return whether all writes to a name that were loaded from the disk precede `deadline`."""
    cutoff = cutoffs.get(deadline[PAYLOAD])
    # A write after the deadline is always saved together with a cutoff.
    if cutoff is None or cutoff.is_retracted:
        return True
    # A cutoff can also arrive early, from a member that is leaving or has a faster clock.
    return saved_at is not None and saved_at < due_at(deadline) and not cutoff.is_confirmed


def _is_superseded(cutoff: Cutoff, deadlines: Entry) -> bool:
    """Return whether the deadline of an unconfirmed `cutoff` was extended or cancelled in time."""
    # An equal timestamp means that the writer has corrected the deadline after a clock step.
    return not cutoff.is_confirmed and any(
        cutoff.deadline[STAMP] <= write[STAMP] < due_at(cutoff.deadline)
        or write[STAMP] == cutoff.deadline[STAMP]
        for write in deadlines
        if not is_deadline(write) or write[PAYLOAD] > cutoff.time
    )
