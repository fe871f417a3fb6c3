"""Makes background work keep pace with the updates that cause it.

Background jobs, such as truncation and expiry, work in slices to keep pauses short. One slice per
wakeup is not enough: if a task writes 5,000 entries before it yields, and each wakeup
expires 200 of them, the rest piles up without limit. A larger slice only moves the threshold.

In each wakeup, a job with a backlog may therefore run one more slice for every `UPDATES_PER_SLICE`
updates since the previous wakeup. The application cannot write meanwhile, so it slows down to the
rate that its node sustains, as with the assists of Go's garbage collector. The rule counts updates
instead of measuring time, and never waits for a disk or another member.

A single bulk write is no reason for a long pause, because idle time may follow it. The extra slices
are therefore limited by the earlier updates since the member was last idle. With 5,000 updates
before each wakeup, the first wakeup gets no extra slice, and each later wakeup gets 50.
"""

from coterie.crdt import Store
from coterie.gossip.timing import SECOND

UPDATES_PER_SLICE = 100
"""A slice of any job must handle the work of at least twice this many updates, so that a backlog
shrinks while the updates continue.
"""

IDLE_AFTER_NS = SECOND
"""A busy period ends after this long in which no wakeup has found `UPDATES_PER_SLICE` updates."""


class WorkPacer:
    """Tells the background jobs of one member how many slices they may run."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.slices = 1
        """The number of slices that each job may run now. It is 1 outside a wakeup."""
        self.max_slices = 2**62
        """A driver may lower this to read its socket more often. It must then repeat the wakeup
        while `postponed_slices` is positive and a timer is due, and then set it to 0.
        """
        self.postponed_slices = 0
        """The number of extra slices that are postponed because of `max_slices`."""
        self.busy_slices = 0
        """The updates of the current busy period, counted in slices. 0 while the member is idle."""
        self.counted_version = store.version
        """The store's version at the latest `end_wakeup`. While it is current and the member is
        idle, the caller may skip `begin_wakeup` and `end_wakeup`.
        """
        self._counted_writes = 0
        """The store's total of local writes at the latest `end_wakeup`."""
        self._counted_merges = 0
        """The store's total of merged updates at the latest `end_wakeup`."""
        self._extra_updates = 0
        self._unindexed_updates = 0
        """The number of updates since the store's indexes last got a slice."""
        self._idle_at: int | None = None
        """When the busy period ends, or None if the latest wakeup has extended it."""

    def add_updates(self, count: int) -> None:
        """Account for a change that causes as much work as `count` further updates."""
        self._extra_updates += count

    @property
    def new_writes(self) -> int:
        """The number of local writes since the previous wakeup."""
        return self._store.last_counter - self._counted_writes

    @property
    def has_many_writes(self) -> bool:
        """Whether the local writes since the previous wakeup amount to a slice."""
        return self._store.last_counter - self._counted_writes >= UPDATES_PER_SLICE

    def begin_wakeup(self, now: int) -> None:
        """Set `slices` from the local and merged updates since the previous wakeup."""
        store = self._store
        updates = store.last_counter - self._counted_writes + self._extra_updates
        updates += store.update_log.merged_updates - self._counted_merges
        self._unindexed_updates += updates
        if (new_slices := updates // UPDATES_PER_SLICE) > 0:
            self.postponed_slices += min(new_slices, self.busy_slices)
            self.busy_slices += new_slices
            self._idle_at = None
        elif self._idle_at is None:
            self._idle_at = now + IDLE_AFTER_NS
        elif now >= self._idle_at:
            self.busy_slices = 0
        if self._unindexed_updates >= UPDATES_PER_SLICE:
            # The store's indexes are updated in idle time, which a busy member does not have.
            self._unindexed_updates = 0
            store.trim_indexes(1 + self.postponed_slices)
        if self.postponed_slices:
            self.slices = min(1 + self.postponed_slices, self.max_slices)
            self.postponed_slices -= min(self.postponed_slices, self.slices)

    def end_wakeup(self) -> None:
        """Start counting the updates for the next wakeup.

        The jobs' own updates are left out. Otherwise, a job that removes many entries would be
        granted more slices in each wakeup than in the one before.
        """
        store = self._store
        self._counted_writes = store.last_counter
        self._counted_merges = store.update_log.merged_updates
        self.slices = 1
        self._extra_updates = 0
        self.counted_version = store.version
