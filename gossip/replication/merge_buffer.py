"""Merges received fragments, and buffers those that have overtaken an update they depend on."""

from collections import deque
from enum import Enum, auto
from typing import NamedTuple

from coterie.crdt import Store
from coterie.crdt.core.fragment import Fragment
from coterie.crdt.store.short_context import is_missing_dependencies, needs_full_context

MAX_BUFFERED_FRAGMENTS = 64
"""Maximum number of buffered fragments. The updates of an evicted fragment are pulled later."""

MAX_BUFFERED_FRAGMENT_BYTES = 128 * 1024


class Received(NamedTuple):
    """A decoded fragment."""

    fragment: Fragment
    size: int
    short_context_of: str | None = None
    """The sender's replica if the fragment has a short context, and otherwise None."""


class Outcome(Enum):
    MERGED = auto()
    TOO_EARLY = auto()
    """The fragment depends on a batch or a replaced write that has not arrived."""
    NEEDS_FULL_CONTEXT = auto()


class MergeBuffer:
    """Merges fragments into `store` in an order that satisfies their dependencies."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._waiting: deque[Received] = deque(maxlen=MAX_BUFFERED_FRAGMENTS)

    def merge(self, received: Received) -> Outcome:
        """Merge or buffer `received`, and merge the buffered fragments that waited for it."""
        outcome = self._try_merge(received)
        if outcome is Outcome.TOO_EARLY and received.size <= MAX_BUFFERED_FRAGMENT_BYTES:
            self._waiting.append(received)
        elif outcome is Outcome.MERGED and self._waiting:
            self._merge_buffered()
        return outcome

    def _merge_buffered(self) -> None:
        waiting = self._waiting
        while count := len(waiting):
            for _ in range(count):
                received = waiting.popleft()
                if self._try_merge(received) is Outcome.TOO_EARLY:
                    waiting.append(received)
            if len(waiting) == count:
                return

    def _try_merge(self, received: Received) -> Outcome:
        store = self._store
        fragment = received.fragment
        sender = received.short_context_of
        # The checks must not see the uncommitted writes of a batch.
        store.abort_open_batch()
        if sender is not None and is_missing_dependencies(store, fragment, sender):
            return Outcome.TOO_EARLY
        if store.is_missing_batches(fragment):
            return Outcome.TOO_EARLY
        # Only the full context shows whether the sender has garbage-collected a local write.
        if sender is not None and needs_full_context(store, fragment, store.update_log.is_stable):
            return Outcome.NEEDS_FULL_CONTEXT
        store.join(fragment)
        return Outcome.MERGED
