"""Measures how long the oldest job of a queue has waited, at a member that need not be a worker."""

from collections.abc import Iterator
from itertools import batched

from coterie.crdt import LWWMap, Store
from coterie.crdt.core.clock import written_at
from coterie.crdt.core.fragment import STAMP
from coterie.crdt.core.keys import after_prefix, encode_key
from coterie.crdt.core.paths import section
from coterie.crdt.store.store import INTERNAL

from .backlog import MAX_JOBS_PER_SLICE, short_hash
from .claims import parse_claim
from .queue import claims_name


def scan_waiting_time(store: Store, name: str) -> Iterator[int]:
    """Yield the age of the oldest job so far, after each slice of the queue `name`.

    A job that was given back counts from the end of its delay. Otherwise one job that is postponed
    until tomorrow would hide whether the workers keep up.
    """
    prefix = section(b"", name, LWWMap)
    claims_prefix = section(b"", INTERNAL + claims_name(prefix), LWWMap) + encode_key(b"")
    oldest = now = store.clock.time()
    keys = store.key_index.walk(prefix, after_prefix(prefix))
    for part in batched(keys, MAX_JOBS_PER_SLICE, strict=False):
        for key in part:
            writes = store.entries.get(key)
            if writes and (due := written_at(writes[0][STAMP])) < oldest and store.is_visible(key):
                claim = parse_claim(store.entries.get(claims_prefix + short_hash(key), ()))
                if claim and claim.delay is not None and claim.job_stamp == writes[0][STAMP]:
                    due = claim.written_at + claim.delay
                oldest = min(oldest, due)
        yield now - oldest
