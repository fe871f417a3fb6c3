"""Gives a store the history that many past process starts leave, without running the processes."""

import base64
from itertools import pairwise
from random import Random

from coterie.crdt import BoundedCounter, CausalContext, LWWMap, Store
from coterie.crdt.core.fragment import Entry, Fragment, Write
from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.paths import section
from coterie.crdt.store.store import INTERNAL
from coterie.gossip.member import REPLICA_BYTES

HEIRS_SECTION = section(b"", INTERNAL + "heirs", LWWMap)

UPDATES_PER_START = 9


def add_past_starts(store: Store, count: int, stock: str | None = None) -> None:
    """Add `count` exited processes to `store`, whose member must be alone in its cluster.

    Args:
        stock: The name of a bounded counter. If it is given, each process has inherited the stock
            from its predecessor, and has sold one item. The replica of `store` inherits the rest.
    """
    random = Random(count)
    replicas = [
        base64.urlsafe_b64encode(random.randbytes(REPLICA_BYTES)).decode() for _ in range(count)
    ]
    if stock is not None:
        entries = _sales(stock, [*replicas, store.replica], store.clock.tick(0))
        written = CausalContext()
        for entry in entries.values():
            for _, replica, counter, _ in entry:
                written.add((replica, counter))
        store.join(Fragment(entries, written))
        while store.truncate_log(written):
            pass
    # All other updates of these processes were overwritten, and have left the log long ago.
    dots = CausalContext((replica, 1, UPDATES_PER_START) for replica in replicas)
    store.context.merge(dots)
    store.update_log.truncated.merge(dots)
    store.use_baseline(store.context.as_baseline())


def _sales(stock: str, replicas: list[str], stamp: int) -> dict[bytes, Entry]:
    """Return the rows and the records of heirs that a chain of selling processes has written."""
    rows = section(b"", stock, BoundedCounter)
    entries: dict[bytes, Entry] = {}
    added = 2 * len(replicas)
    remaining = added
    for replica, heir in pairwise(replicas):
        remaining -= 1
        row: list[Write] = [(0, replica, 2, (added, 1, ()))]
        if heir != replicas[-1]:
            row.append((0, heir, 1, (0, 0, ((heir, remaining),))))
        entries[rows + replica.encode()] = tuple(sorted(row, reverse=True))
        entries[HEIRS_SECTION + encode_key(replica)] = ((stamp, replica, 3, heir),)
        added = 0
    return entries
