"""Stores the causal contexts of many shards as one table, on disk and in backups.

A process that crashes, or stops without a successor, cannot pass on its writer ID
(`coterie.crdt.core.shard_writer`). The ID then stays in up to 1,024 contexts. The table names each
ID once, and needs a few bits for its counter in each shard. No information is lost.
"""

from collections import Counter
from collections.abc import Container, Iterable

from coterie.crdt import CausalContext, CrdtError
from coterie.crdt.core.shard_writer import WriterId, parse_writer_id
from coterie.crdt.core.values import pack, unpack

MIN_SHARDS_PER_WRITER = 8
"""A writer in fewer shards gains nothing from the table. In the stored data of release 0.4.0, each
ID has one shard.
"""


def common_writers(contexts: Iterable[CausalContext]) -> set[str]:
    """Return the writers that occur in enough of `contexts` to belong in a table."""
    counts = Counter(name for context in contexts for name, low, _ in context.spans() if low == 1)
    return {name for name, count in counts.items() if count >= MIN_SHARDS_PER_WRITER}


class WriterTable:
    """For each writer and shard, the counter up to which the shard has seen all dots."""

    def __init__(self) -> None:
        self.writers: dict[str, WriterId] = {}

    def add(self, shard_id: int, context: CausalContext, writers: Container[str]) -> None:
        """Add the dots of `writers` in a shard's `context`, except for the dots after a gap."""
        for name, low, high in context.spans():
            if low == 1 and name in writers:
                if name not in self.writers:
                    self.writers[name] = WriterId(name)
                self.writers[name].counters[shard_id] = high

    def context(self, shard_id: int) -> CausalContext:
        """Return the dots of a shard."""
        return CausalContext(
            (name, 1, writer.counters[shard_id])
            for name, writer in self.writers.items()
            if shard_id in writer.counters
        )

    def load(self, data: bytes) -> None:
        """Add the output of `encode_writers`. Raises `CrdtError` if `data` is malformed."""
        rows = unpack(data)
        if type(rows) is not list:
            raise CrdtError("malformed table of shard writers: expected an array")
        for writer in map(parse_writer_id, rows):
            if writer is None:
                raise CrdtError("malformed table of shard writers: invalid row")
            self.writers[writer.name] = writer


def encode_writers(writers: Iterable[WriterId]) -> bytes:
    """Encode some rows of a table."""
    return pack([writer.encode() for writer in writers])
