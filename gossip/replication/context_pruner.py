"""Drops the per-key causal contexts that the store no longer needs.

A key that arrives ahead of other updates keeps a context of its own, which records what its sender
had seen. That context is redundant once the store's context covers it. After the first pull every
key may have one, so the work is done in slices.
"""

from coterie.crdt import Store
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import SECOND

MAX_PRUNED_KEYS_PER_SLICE = 1000
"""Maximum number of per-key contexts to prune in one slice, which takes a few milliseconds."""

PRUNE_DELAY_NS = SECOND
"""How long after a push its per-key contexts are pruned. By then, most gaps have closed."""


class ContextPruner:
    """Prunes `Store.extra_contexts` in the background."""

    def __init__(self, shared: PeerContext, store: Store) -> None:
        self._timers = shared.timers.scope(ContextPruner)
        self._store = store
        self._to_prune: list[bytes] = []

    def schedule(self, now: int) -> None:
        """Prune after a delay, unless a range sync is in progress, which prunes when it ends."""
        if not self._store.range_merger.progress and "prune" not in self._timers:
            self._timers.set("prune", now + PRUNE_DELAY_NS, self.start)

    def start(self, now: int) -> None:
        """Begin a pass over all keys that have a context."""
        self._to_prune = list(self._store.extra_contexts)
        self._prune_slice(now)

    def _prune_slice(self, now: int) -> None:
        self._store.prune(self._to_prune[-MAX_PRUNED_KEYS_PER_SLICE:])
        del self._to_prune[-MAX_PRUNED_KEYS_PER_SLICE:]
        if self._to_prune:
            self._timers.set("prune", now + 1, self._prune_slice)
