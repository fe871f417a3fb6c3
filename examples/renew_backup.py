"""Copy the data of an aged cluster's backup into a backup without the cluster's history.

    python renew_backup.py aged.backup renewed.backup

The program writes every value again under a single replica ID. It then restores the new backup
into a scratch node, and publishes the file only if the values of both backups are equal. The whole
procedure is in docs/how-to/upgrades.md, under "Renewing an aged cluster".

No public call can write a value without a history, so this program uses internal modules. Run the
copy that belongs to the installed release.
"""

import argparse
import logging
import os
import secrets
import signal
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

import trio

from coterie import Config, Node
from coterie.crdt import CrdtError, HybridClock, Store
from coterie.crdt.core.fragment import STAMP, Entry, dots, union
from coterie.crdt.core.paths import leaf_type
from coterie.crdt.maintenance.backup import Backup, decode_chunk
from coterie.crdt.maintenance.rewrite import COUNTER_TYPES, Rewrite, content_of, entry_key, is_same
from coterie.crdt.store.formats import INTERNAL_KEY_PREFIX
from coterie.crdt.types.shard import is_visible
from coterie.gossip.expiry.deadlines import DEADLINES_SECTION, Deadlines, due_at
from coterie.gossip.member import REPLICA_BYTES
from coterie.gossip.restore.manifest import encode_manifest
from coterie.gossip.restore.selection import name_of
from coterie.gossip.restore.sharded import UNNAMED_MAP
from coterie.gossip.sharding.names import MAP_PREFIX_BYTES, NAMES_SECTION
from coterie.gossip.sharding.shard_numbers import shard_of
from coterie.gossip.sharding.snapshot_format import SnapshotEncoder, decode_snapshot, empty_snapshot
from coterie.node import NodeError, internal_api
from coterie.node.backup.file_format import HEADER, SHARDED_HEADER, BackupEncoder, read_chunks
from coterie.node.configuration.key_derivation import new_secret
from coterie.node.platform import sync_directory
from coterie.node.storage.atomic_file import AtomicFile

Contents = dict[bytes, tuple[Any, ...]]
"""What a reader sees of each entry, by key: the value of a counter, or else the entry's payloads.
A payload includes its expiry time. The entries are in the order of their last write.
"""


class RenewalError(Exception):
    """The backup cannot be renewed."""


@dataclass
class Data:
    """The application's data in one backup, as of the time `read_at`."""

    read_at: int
    replicated: Contents
    sharded: Contents
    sharded_names: dict[bytes, str]
    """The names of the sharded maps, by the prefix of their keys."""
    deadlines: dict[str, int]
    """The time at which each name with a deadline expires."""
    manifest: bytes

    def unexpired(self, now: int) -> Iterator[tuple[tuple[str, bytes], tuple[Any, ...]]]:
        """Yield the name and key, and the content, of each entry that exists at the time `now`."""
        for name, deadline in self.deadlines.items():
            if deadline > now:
                yield (name, DEADLINES_SECTION), (deadline,)
        for key, content in (self.replicated | self.sharded).items():
            if key in self.sharded:
                name = self.sharded_names.get(key[:MAP_PREFIX_BYTES], UNNAMED_MAP)
            else:
                name = name_of(key)
                if name in self.deadlines and self.deadlines[name] <= now:
                    continue
            if payloads := tuple(payload for payload in content if is_visible(payload, now)):
                yield (name, key), payloads


async def read_backup(path: Path) -> Data:
    """Restore the backup at `path` into a scratch node, and return its data."""
    # The node has no seeds and a secret of its own, so it cannot become part of any cluster.
    config = Config(bind="127.0.0.1:0", secret=new_secret(), handover=0)
    async with Node(config) as node:
        await node.restore(path)
        peer = internal_api.peer(node)
        now = peer.store.clock.current_time()
        deadlines = read_deadlines(peer.store, now)
        replicated = read_replicated(peer.store, now)
        sharded = read_sharded(path, now)
        names = dict(peer.components.shard_names.by_prefix)
        manifest = encode_manifest(peer, len(replicated) - len(names) + len(sharded), now)
        return Data(now, replicated, sharded, names, deadlines, manifest)


def count_replicas(path: Path) -> int:
    """Return the number of replica IDs in the backup at `path`."""
    with path.open("rb") as file:
        return decode_chunk(next(read_chunks(file))).known.replicas


def read_deadlines(store: Store, now: int) -> dict[str, int]:
    """Return the deadlines that lie after `now`, and apply the others to `store`."""
    deadlines = {}
    for name in map(name_of, list(store.keys(DEADLINES_SECTION))):
        store.before_access(name)
        deadline = Deadlines(store).current(name)
        if deadline is not None and due_at(deadline) > now:
            deadlines[name] = due_at(deadline)
    return deadlines


def read_replicated(store: Store, now: int) -> Contents:
    """Return the application's entries in `store`, and those that name the sharded maps."""
    clock = HybridClock(lambda: now)
    entries = []
    for key, leaf_keys in groupby(list(store.keys()), entry_key):
        if key.startswith(NAMES_SECTION) or not key.startswith(INTERNAL_KEY_PREFIX):
            leaves = {leaf: store.entries[leaf] for leaf in leaf_keys}
            if content := content_of(key, leaves, clock):
                stamp = max(writes[0][STAMP] for writes in leaves.values())
                entries.append((stamp, key, content))
    return {key: content for _, key, content in sorted(entries)}


def read_sharded(path: Path, now: int) -> Contents:
    """Return the entries of all sharded maps in the backup at `path`, including unnamed maps."""
    entries = []
    with path.open("rb") as file:
        for chunk in read_chunks(file, snapshots=True):
            _, state = decode_snapshot(chunk)
            for key, writes in state.entries.items():
                stamp, _, _, payload = writes[0]
                if is_visible(payload, now):
                    entries.append((stamp, key, (payload,)))
    return {key: content for _, key, content in sorted(entries)}


def write_backup(data: Data, path: Path) -> None:
    """Write `data` to `path`, as the backup of a cluster in which only one process has written."""
    # The clock stands still, so that a deadline that passes meanwhile still follows all writes.
    store = Store(secrets.token_urlsafe(REPLICA_BYTES), HybridClock(lambda: data.read_at))
    header = SHARDED_HEADER if data.sharded else HEADER
    encoder = BackupEncoder(header)
    file = AtomicFile(path)
    file.write(header)
    for chunk in (*store_chunks(data, store), *shard_chunks(data, store), data.manifest):
        file.write(encoder.frame(chunk))
    file.write(encoder.finish(key=b""))
    file.finish()


def store_chunks(data: Data, store: Store) -> Iterator[bytes]:
    """Write the replicated values into the empty `store`, and return the chunks of its backup."""
    for key, content in data.replicated.items():
        if leaf_type(key) in COUNTER_TYPES:
            # A counter with the value 0 exists only if it has been changed.
            for amount in [content[0]] if content[0] else [1, -1]:
                Rewrite(content, amount=amount).apply(store, key)
        else:
            Rewrite(content, {key: content}).apply(store, key)
    for name, deadline in data.deadlines.items():
        Deadlines(store).set(name, deadline)
    backup = Backup(store)
    while backup.advance():
        pass
    return backup.chunks()


def shard_chunks(data: Data, store: Store) -> Iterator[bytes]:
    """Yield a snapshot of each shard that has entries, with `store`'s replica as the writer."""
    shards: dict[int, dict[bytes, Entry]] = defaultdict(dict)
    for key, (payload,) in data.sharded.items():
        entries = shards[shard_of(key)]
        entries[key] = ((store.clock.tick(), store.replica, len(entries) + 1, payload),)
    encoder = SnapshotEncoder(writers=set())
    for shard_id, entries in sorted(shards.items()):
        snapshot = empty_snapshot()
        snapshot.load_state(entries, union(*map(dots, entries.values())))
        yield encoder.encode(shard_id, snapshot)


def require_equal(aged: Data, renewed: Data) -> None:
    """Raise `RenewalError` unless both backups have the same values, TTLs and deadlines."""
    # Entries can expire while the program runs, so both backups are compared at the same time.
    now = max(aged.read_at, renewed.read_at)
    expected = dict(aged.unexpired(now))
    found = dict(renewed.unexpired(now))
    names = {
        name
        for name, key in expected | found
        if not is_same(expected.get((name, key)), found.get((name, key)))
    }
    if names:
        raise RenewalError(f"the copy differs from the original in {', '.join(sorted(names))}")


def check_sharded_maps(data: Data, *, allow_no_shards: bool) -> None:
    """List the sharded maps, and raise `RenewalError` if the backup may lack their entries."""
    names = ", ".join(sorted(data.sharded_names.values()))
    if names and not data.sharded:
        problem = f"the backup has no entries of the sharded maps {names}"
        if not allow_no_shards:
            raise RenewalError(
                f"{problem}; try: back up without --skip-sharded, or pass --allow-no-shards if"
                " these maps are empty or no longer needed"
            )
        print(f"warning: {problem}", file=sys.stderr)
    if unnamed := sum(key[:MAP_PREFIX_BYTES] not in data.sharded_names for key in data.sharded):
        print(
            f"warning: copying unnamed sharded maps too ({unnamed} entries)",
            file=sys.stderr,
        )
    print(f"sharded maps: {names or 'none with a name'} ({len(data.sharded)} entries)")


def renew(source: Path, target: Path, *, allow_no_shards: bool = False) -> None:
    """Create `target` as a copy of the backup `source` without its history.

    Raises:
        RenewalError: `target` exists, the shards may be missing, or the copy has other values.
    """
    if os.path.lexists(target):
        raise RenewalError(f"{target} already exists; try: choose a new file name")
    with tempfile.TemporaryDirectory(prefix=".renew-", dir=target.parent) as directory:
        draft = Path(directory, "unverified")
        aged = trio.run(read_backup, source)
        check_sharded_maps(aged, allow_no_shards=allow_no_shards)
        write_backup(aged, draft)
        renewed = trio.run(read_backup, draft)
        require_equal(aged, renewed)
        # Unlike a rename, a link fails if the target has been created in the meantime.
        os.link(draft, target)
    sync_directory(target.parent)
    print(f"replica IDs: {count_replicas(source)} before, {count_replicas(target)} after")
    print(f"wrote {target}, which has the same values as {source}")


def main() -> None:
    """Renew the backup that the command line names."""
    parser = argparse.ArgumentParser(description="Copy a backup without its cluster's history.")
    parser.add_argument("source", type=Path, help="the backup of the aged cluster")
    parser.add_argument("target", type=Path, help="the backup to create, which must not exist")
    parser.add_argument(
        "--allow-no-shards",
        action="store_true",
        help="accept a backup that names sharded maps, but has none of their entries",
    )
    arguments = parser.parse_args()
    # Each scratch node would otherwise report that its data is lost when it stops.
    logging.getLogger("coterie").setLevel(logging.CRITICAL)
    # SIGTERM then raises `KeyboardInterrupt`, so that the temporary directory is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        renew(arguments.source, arguments.target, allow_no_shards=arguments.allow_no_shards)
    except (RenewalError, NodeError, CrdtError, OSError) as error:
        sys.exit(f"cannot renew the backup: {error}")
    except KeyboardInterrupt:
        sys.exit("interrupted")


if __name__ == "__main__":
    main()
