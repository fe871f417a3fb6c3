"""The entries of `NAME.failed`. Each has the job's value, and beneath it the record of its failure.

The record is an older, concurrent write of the same key, so every reader of the map sees only the
value. Whatever replaces, deletes, expires or erases the entry does the same to the record, even at
a member of 0.15.0. A separate map would go stale, and would keep what an erasure should remove.
"""

from contextlib import suppress

from coterie.crdt import CrdtError, LWWMap, Store
from coterie.crdt.core.fragment import PAYLOAD, STAMP, Payload
from coterie.crdt.core.values import DELETED, expiry_of, pack_payload, to_payload, value_of
from coterie.crdt.types.builtin_methods import StoredKey
from coterie.gossip.timing import SECOND

from .context import Failure

FAILED_SUFFIX = ".failed"

RECORD_TAG = "coterie failure"

MAX_REASON_CHARS = 1000

MIN_TTL_S = 0.1


def write_failed_job(store: Store, key: bytes, payload: Payload, failure: Failure) -> None:
    """Write the store key `key`. No batch may be open, because it would keep only one write."""
    record = to_payload([RECORD_TAG, _shorten(failure.reason), failure.attempts, failure.member])
    if expires_at := expiry_of(payload):
        record = expires_at, pack_payload(record)
        store.schedule_expiry(key, expires_at)
    entry = store.entries.get(key)
    stamp = store.clock.tick(entry[0][STAMP] if entry else 0)
    has_record = False
    # The value only moves, but the records of many jobs could exceed the store's limit.
    with suppress(CrdtError, ValueError):
        store.write_many([(key, record, stamp)], ())
        has_record = True
    with store.unlimited():
        store.write_many([(key, payload, store.clock.tick(stamp))], (), concurrent=has_record)


def read_failure(store: Store, key: bytes) -> Failure | None:
    """Return the record of the store key `key`. A plain put, as from 0.15.0, has none."""
    records = (parse_record(write[PAYLOAD]) for write in store.entries.get(key, ())[1:])
    return next(filter(None, records), None)


def parse_record(payload: Payload) -> Failure | None:
    """Return the failure that `payload` records, or None if it is any other value."""
    match None if payload is DELETED else value_of(payload):
        case [tag, str(reason), int(attempts), (str() | None) as member] if tag == RECORD_TAG:
            return Failure(reason, attempts, member)
    return None


def requeue(jobs: LWWMap, failed: LWWMap, key: StoredKey) -> bool:
    """Move `key` from `failed` back to `jobs`, and return whether it was there."""
    if key not in failed:
        return False
    # An entry in the queue is either newer, or about to be removed. A put is right for both.
    source = jobs if key in jobs else failed
    ends_at = source.ends_at(key)
    ttl = None if ends_at is None else max(MIN_TTL_S, ends_at - jobs.clock.time() / SECOND)
    jobs.put(key, source[key], ttl)
    del failed[key]
    return True


def _shorten(reason: str) -> str:
    """Keep both ends: an exception's type comes first, and a traceback's message last."""
    text = reason.encode(errors="backslashreplace").decode()
    half = MAX_REASON_CHARS // 2
    return text if len(text) <= MAX_REASON_CHARS else f"{text[:half]}…{text[1 - half :]}"
