"""Mutants of the replicated data; see `mutants`."""

from __future__ import annotations

from typing import Any

from coterie.crdt import BoundedCounter, CausalContext, ORSet, PNCounter, Store
from coterie.crdt import kernel as kernel_module
from coterie.crdt.batch import Missing
from coterie.crdt.counter import _Row
from coterie.crdt.fragment import NOTHING, Entry, Fragment, Mark, join_entries
from coterie.crdt.kernel import Kernel
from coterie.gossip.replication.range_sync_client import Comparisons
from tests.crdt import broken_kernel


def removals_are_not_told(patch: Any) -> None:
    """Messages leave out removals."""
    honest = Store.leaf

    def leaf(self: Store, key: bytes, spans: Any) -> tuple[Entry, Mark]:
        entry, mark = honest(self, key, spans)
        return entry, Mark(beyond=mark.beyond)

    patch.setattr(Store, "leaf", leaf)


def removals_are_not_heard(patch: Any) -> None:
    """A write stays although the other replica has seen it and no longer has it."""

    def joined(mine: Entry, seen: Any, ahead: Any, theirs: Entry, known: Any) -> Entry:
        return join_entries(mine, seen, ahead, theirs, NOTHING)

    patch.setattr(kernel_module, "join_entries", joined)


def dead_writes_return(patch: Any) -> None:
    """A write that was seen and deleted is accepted as new."""

    def joined(mine: Entry, seen: Any, ahead: Any, theirs: Entry, known: Any) -> Entry:
        return join_entries(mine, NOTHING, NOTHING, theirs, known)

    patch.setattr(kernel_module, "join_entries", joined)


def knows_nothing_ahead(patch: Any) -> None:
    """Replicas forget what they learn of a key ahead of their causal context."""
    patch.setattr(Kernel, "_learn", lambda self, *rest: False)


def sees_all_that_it_hears_of(patch: Any) -> None:
    """The whole context of a sender counts as seen, also for keys that the message left out."""
    honest = Kernel._join_leaves

    def join_leaves(self: Kernel, fragment: Fragment) -> bool:
        changed = honest(self, fragment)
        for replica, low, high in list(fragment.known.beyond(self.context)):
            for counter in range(low, high + 1):
                self._closed(next(fragment.leaves())[0], [(replica, counter, counter)])
            self.context.add_span(replica, low, high)
        return changed

    patch.setattr(Kernel, "_join_leaves", join_leaves)


def leaves_are_not_saved(patch: Any) -> None:
    """The disk keeps events, but not the writes in them."""
    patch.setattr(Store, "_leaf_record", lambda self, key: None)


def decrements_do_not_count(patch: Any) -> None:
    """A decrement changes nothing."""
    honest = PNCounter._add
    patch.setattr(PNCounter, "_add", lambda self, up, down: honest(self, up, 0))


def discards_nothing(patch: Any) -> None:
    """A discarded element stays in the set."""
    patch.setattr(ORSet, "discard", lambda self, element: None)


def spends_the_rights_of_others(patch: Any) -> None:
    """Rights that were transferred to any replica count as transferred to this one."""

    def rights(self: BoundedCounter) -> int:
        rows = self._rows()
        mine = rows.pop(self.replica, _Row())
        got = sum(n for row in rows.values() for _, n in row.handed)
        return max(0, mine.added + got - mine.taken - sum(n for _, n in mine.handed))

    patch.setattr(BoundedCounter, "rights", property(rights))


def resets_remember_nothing(patch: Any) -> None:
    """After a reset, or a delete of its map, a counter forgets what it had counted before."""
    patch.setattr(PNCounter, "taken_back", classmethod(lambda cls, entry: (0, 0, 0, 0)))


def keeps_one_of_concurrent_writes(patch: Any) -> None:
    """Of concurrent writes under a key, only the greatest is kept."""

    def joined(mine: Entry, seen: Any, ahead: Any, theirs: Entry, known: Any) -> Entry:
        return join_entries(mine, seen, ahead, theirs, known)[:1]

    patch.setattr(kernel_module, "join_entries", joined)


def digest_forgets_removals(patch: Any) -> None:
    """The digest still includes removed entries."""
    honest = Store.digest

    def digest(self: Store) -> str:
        for key in [key for key in self.hashes.changed if key not in self.entries]:
            del self.hashes.changed[key]
        return honest(self)

    patch.setattr(Store, "digest", digest)


def misses_the_last_key(patch: Any) -> None:
    """The answer to a pull leaves out the last of several keys."""
    honest = Store.missing

    def missing(self: Store, theirs: CausalContext) -> Missing:
        keys, more = honest(self, theirs)
        if len(keys) > 1:
            keys.popitem()
        else:
            keys.clear()
        return Missing(keys, more)

    patch.setattr(Store, "missing", missing)


def batches_are_sent_in_parts(patch: Any) -> None:
    """Each key of a batch is sent by itself."""
    broken_kernel.sends_a_batch_in_parts(patch)


def batches_are_passed_on_in_parts(patch: Any) -> None:
    """A member forgets which of the writes of others belong together."""
    broken_kernel.passes_a_batch_on_in_parts(patch)


def comparisons_show_parts_of_batches(patch: Any) -> None:
    """A member that compares all keys takes over each range when it arrives."""
    honest = Comparisons._begin_round

    def begin(self: Comparisons) -> None:
        honest(self)
        self._kept = None

    patch.setattr(Comparisons, "_begin_round", begin)


def a_key_is_not_put_back(patch: Any) -> None:
    """After an error, the last key that a batch changed keeps its new value."""
    broken_kernel.forgets_a_key_when_it_undoes(patch)
