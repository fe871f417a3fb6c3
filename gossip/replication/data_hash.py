"""The hash of the replicated data, which every probe and ack carries.

The hash has two parts:

* The digest of the causal context is equal on two members exactly when they have seen the same
  updates.
* The digest of the leaves is a checksum of the stored values. Members with the same updates must
  have the same values, so a difference in this part alone indicates corruption.

In a probe, the leaf digest also confirms that the sender has committed all of its updates. Suppose
that B has a delete only in memory, and that A, seeing equal hashes, truncates the delete from its
log. If B then crashes, it returns with the deleted value. B therefore omits its leaf digest until
the commit.
"""

from collections.abc import Callable
from hashlib import blake2b
from typing import Protocol

from coterie.crdt import CausalContext, Store
from coterie.crdt.core.context import Span
from coterie.gossip.wire.messages import HASH_BYTES

CONTEXT_HASH_BYTES = 6
"""Length of the context digest. At a million hashes a day, two different contexts collide once in
700,000 years.
"""

OMITTED_LEAF_DIGEST = bytes(HASH_BYTES - CONTEXT_HASH_BYTES)

MAX_LISTED_REPLICAS = 1000
"""A new member of an old cluster lists its uncommitted updates only up to this many replicas. Each
report would otherwise repeat the whole history, and a long history also takes long to commit.
"""


def has_leaf_digest(data_hash: bytes) -> bool:
    """Return whether `data_hash` can be used to compare leaves."""
    return not data_hash.endswith(OMITTED_LEAF_DIGEST)


def confirms_commit(probe_hash: bytes) -> bool:
    """Return whether `probe_hash` proves that its sender has committed all of its updates."""
    return not probe_hash.endswith(OMITTED_LEAF_DIGEST)


class Commits(Protocol):
    """The part of `Persistence` that replication uses."""

    committed_context: CausalContext | None

    def commit_soon(self) -> None: ...

    def when_durable(self, waiter: Callable[[int], None], now: int) -> None: ...


class DataHash:
    """Computes the local hash. An idle member reuses all results from one probe to the next."""

    def __init__(self, store: Store, commits: Commits) -> None:
        self._store = store
        self._commits = commits
        self._version: int | None = None
        """The store's version at the latest hash. The following fields describe that moment."""
        self._context_digest = b""
        self.context_copy: CausalContext | None = None
        """The result of `hashed_context`, or None if it has not been needed."""
        self._committed: CausalContext | None = None
        """The updates that were on disk, or None if this member has no disk."""
        self.uncommitted: list[Span] = []
        """The updates that were waiting for a commit, unless `is_history_uncommitted` is true."""
        self.is_history_uncommitted = False
        """Whether too many replicas were waiting for a commit to list them, as after a join."""

    def compute(self, *, even_uncommitted: bool = False) -> bytes:
        """Return the hash. It has no leaf digest while the store is still hashing a bulk load.

        Args:
            even_uncommitted: Include the leaf digest although a commit is pending. The result must
                not be sent in a probe.
        """
        store = self._store
        committed = self._commits.committed_context
        if store.version != self._version or committed is not self._committed:
            self._refresh(committed)
        if (self.uncommitted or self.is_history_uncommitted) and not even_uncommitted:
            return self._context_digest + OMITTED_LEAF_DIGEST
        return self._context_digest + store.hashes.tag()

    def hashed_context(self) -> CausalContext:
        """Return a read-only copy of the context that `compute` has just hashed.

        The result is the same object until the store changes, so callers can compare it with `is`.
        """
        if self.context_copy is None:
            self.context_copy = self._store.context.copy()
        return self.context_copy

    def _refresh(self, committed: CausalContext | None) -> None:
        store = self._store
        if store.version != self._version:
            fingerprint = store.context.fingerprint()
            self._context_digest = blake2b(fingerprint, digest_size=CONTEXT_HASH_BYTES).digest()
            self.context_copy = None
        self.uncommitted = []
        self.is_history_uncommitted = False
        if committed is not None:
            has_new_baseline = committed.baseline is not store.context.baseline
            if (
                has_new_baseline
                and store.context.replicas - committed.replicas > MAX_LISTED_REPLICAS
            ):
                self.is_history_uncommitted = True
            else:
                self.uncommitted = list(store.context.beyond(committed))
        self._version = store.version
        self._committed = committed
