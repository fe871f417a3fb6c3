"""Records which writers a cluster knows only from the backups of other clusters.

A restore adds the backup's replica IDs to the causal context, where they look like former members.
An internal map therefore lists them as *imported*, and also as *taken over* if this cluster has
replaced theirs. Backups include the map. Each value is a list of IDs, separated by spaces.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from coterie.crdt import LWWMap, Store
from coterie.crdt.core.fragment import PAYLOAD, Entry
from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.paths import section
from coterie.crdt.maintenance.erasure import IMPORTS_MAP
from coterie.crdt.store.formats import INTERNAL

IMPORTS_SECTION = section(b"", INTERNAL + IMPORTS_MAP, LWWMap)

TAKEOVERS_PREFIX = IMPORTS_SECTION + encode_key("takeover ")
IMPORTS_PREFIX = IMPORTS_SECTION + encode_key("")

MAX_RECORD_REPLICAS = 64


@dataclass(slots=True)
class Imports:
    """The replicas that a cluster has imported, and those that it has also taken over."""

    replicas: set[str] = field(default_factory=set)
    taken_over: set[str] = field(default_factory=set)

    @classmethod
    def load(cls, store: Store) -> Imports:
        imports = cls()
        for key in store.keys(IMPORTS_SECTION):
            imports.read(key, store.entries[key])
        return imports

    def read(self, key: bytes, record: Entry) -> None:
        """Add the replicas of the import record at `key`."""
        for write in record:
            if isinstance(value := write[PAYLOAD], str):
                self.replicas.update(value.split())
                if key.startswith(TAKEOVERS_PREFIX):
                    self.taken_over.update(value.split())

    def add_to(self, store: Store) -> None:
        """Add records for these replicas to `store`."""
        _write_records(store, IMPORTS_PREFIX, sorted(self.replicas))
        _write_records(store, TAKEOVERS_PREFIX, sorted(self.taken_over))


def _write_records(store: Store, prefix: bytes, replicas: list[str]) -> None:
    for start in range(0, len(replicas), MAX_RECORD_REPLICAS):
        key = prefix + replicas[start].encode()
        record = " ".join(replicas[start : start + MAX_RECORD_REPLICAS])
        with store.unlimited():
            store.write_many([(key, record, store.clock.tick(0))], ())
