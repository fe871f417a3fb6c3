"""Keeps names and elements out of the responses that agents cache for idempotent retries.

An idempotency record is stored under a hash, so an erasure cannot select the records of a name. No
record may therefore contain the application's text. Agents of release 0.9.0 and earlier did cache
such responses, as in ``{"dropped": NAME}``. These functions strip such responses from their
records. A stripped record still prevents a second execution, and the agent rebuilds its response.

`agent/http/requests/idempotency.py` defines the records.
"""

import re
from collections.abc import Mapping

from coterie.crdt import Store
from coterie.crdt.core.fragment import PAYLOAD, STAMP
from coterie.crdt.core.values import expiry_of, pack, value_of
from coterie.gossip.restore.selection import HTTP_REQUESTS_SECTION

RECORD_KEY_PREFIX = b"r"
"""Distinguishes an agent's local idempotency records from the node's other persistent records."""

RECORD_HEADER_BYTES = 24
"""The size of the time and the fingerprint, which precede the JSON of the response."""

_TEXT_FIELD_PATTERN = re.compile(rb'": ["\[{]')
"""Matches the start of a field whose value is a string, an array or an object."""


def strip_record(record: bytes) -> bytes:
    """Return `record` without its response, unless the response has only numbers and flags."""
    if _TEXT_FIELD_PATTERN.search(record, RECORD_HEADER_BYTES):
        return record[:RECORD_HEADER_BYTES]
    return record


def strip_local_records(records: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Return the stripped version of each record of a data directory that must be stripped."""
    return {
        key: stripped
        for key, record in records.items()
        if key[:1] == RECORD_KEY_PREFIX and (stripped := strip_record(record)) != record
    }


def shared_records_with_text(store: Store) -> dict[bytes, bytes]:
    """Return the replicated records that must be stripped, including expired ones, by store key."""
    found = {}
    for key, entry in store.entries.items():
        if key.startswith(HTTP_REQUESTS_SECTION):
            for write in entry:
                record = value_of(write[PAYLOAD])
                if isinstance(record, bytes) and strip_record(record) != record:
                    found[key] = record
    return found


def strip_shared_records(store: Store) -> None:
    """Overwrite the replicated records that must be stripped, and keep their expiry times."""
    writes = []
    for key, record in shared_records_with_text(store).items():
        latest = store.entries[key][0]
        payload = (expiry_of(latest[PAYLOAD]), pack(strip_record(record)))
        writes.append((key, payload, store.clock.tick(latest[STAMP])))
    if writes:
        with store.unlimited():
            store.write_many(writes, ())
