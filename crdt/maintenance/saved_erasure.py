"""Erases data from the saved records of a store that no process is using.

`Node.erase` removes data from every disk, including the data directories of stopped processes.
Besides the leaves, the log contains erased keys, and so do `store.removals` and
`store.extra_contexts`.

The erased writes stay in the causal context, so the saved store treats them as removed. It receives
the actual removals when a process uses it again.
"""

from collections.abc import Callable, Iterable

from coterie.crdt.core.codec import encode
from coterie.crdt.core.context import CausalContext
from coterie.crdt.core.fragment import Fragment, dot_of
from coterie.crdt.store.formats import BATCH_RECORD, LOG_RECORD, STORE, TRUNCATED_RECORD
from coterie.crdt.store.store import Store


def erase_saved_leaves(
    store: Store,
    record_keys: Iterable[bytes],
    prefix: bytes,
    is_selected: Callable[[bytes], bool],
    survivors: CausalContext,
) -> dict[bytes, bytes | None]:
    """Return the changes to the records of `store` that erase the selected leaves.

    Args:
        store: A store that has just been loaded. It must not be used afterwards.
        record_keys: The keys of the records from which `store` was loaded.
        prefix: The prefix of those records that belong to `store`.
        is_selected: Returns whether the erasure covers the leaf with the given key.
        survivors: The writes that a running member still has after the erasure. They stay, because
            the member would otherwise conclude that they were removed.
    """
    for table in (store.entries, store.removals):
        for key in list(filter(is_selected, table)):
            store.queues.unsaved[key] = None
            if kept := tuple(write for write in table.pop(key) if dot_of(write) in survivors):
                table[key] = kept
    for key in list(filter(is_selected, store.extra_contexts)):
        if key not in store.entries and key not in store.removals:
            store.queues.unsaved[key] = None
            del store.extra_contexts[key]
    changes = dict(store.take_records(prefix))

    if any(is_selected(key) for log in store.log.values() for key in log.values()):
        # Without a log, the store is in the same state as after a range sync. A member that lacks
        # some of its updates fetches them with a range sync too, which needs no log.
        log_prefixes = prefix + LOG_RECORD, prefix + BATCH_RECORD
        changes |= {key: None for key in (*record_keys, *changes) if key.startswith(log_prefixes)}
        truncated = Fragment({}, store.context, batches=store.batches.latest())
        changes[prefix + TRUNCATED_RECORD] = encode(STORE, truncated)
    return changes
