"""Checks the writer IDs of shards against a model that remembers every write.

Any earlier state can return, as a directory or in a backup, and a process can miss writes or drop
its replicas at any time. The model identifies each write by its value, even if its dot is reused.
"""

import itertools
import random
from contextlib import ExitStack
from typing import NamedTuple

import pytest

from coterie.crdt.core.keys import encode_key
from coterie.crdt.types.shard import decode_missing
from coterie.gossip.sharding import writer_table
from coterie.gossip.sharding.replicas import ShardReplicas
from tests.crdt.lane_owner import LaneOwner
from tests.planting import Bug

SHARDS = (0, 1)

KEYS = [*map(encode_key, "abc")]

LANES = "gossip.counters.lane_ownership:LaneOwnership"

UNSAFE_VARIANTS = {
    "park the ID with its lane": [
        Bug(f"{LANES}.hand_off", " and not record.acceptors", ""),
        Bug("gossip.counters.lane_ownership:_parse", " and not acceptors", ""),
    ],
    "keep writing after the handoff": [
        Bug(
            f"{LANES}.hand_off",
            "record = ",
            "self.writer.writer_ids[self.default_lane] = writer_id; record = ",
        )
    ],
    "pass on the ID without its counters": [
        Bug("crdt.core.shard_writer:WriterId.encode", "self.counters", "{}")
    ],
    "continue from the local context": [
        Bug(
            "crdt.types.shard:Shard.write",
            "dot or self._next_dot()",
            "dot[0], self.seen.last(dot[0]) + 1",
        )
    ],
    "count the predecessor's dots as seen": [
        Bug("crdt.types.shard:Shard.write", "counter, counter", "1, counter")
    ],
    "forget the IDs without live writes": [
        Bug("crdt.types.shard:Shard.load", "seen.merge(saved)", "pass")
    ],
}


@pytest.fixture(autouse=True)
def put_all_writers_in_the_table(monkeypatch):
    monkeypatch.setattr(writer_table, "MIN_SHARDS_PER_WRITER", 1)


class Model(NamedTuple):
    """The writes that a replica has seen, as `(key, value)`."""

    written: frozenset = frozenset()
    overwritten: frozenset = frozenset()


class Directory(NamedTuple):
    snapshot: list
    records: dict
    models: dict


class Process(LaneOwner):
    """A process with real shard replicas, and a model of each replica."""

    def __init__(self, number, directory):
        super().__init__(number)
        self.records, self.models = dict(directory.records), dict(directory.models)
        store = self.store
        self.replicas = ShardReplicas(store.replica, store.clock, self._save, self.lanes.writer)
        self.replicas.load(directory.records)
        self.merge_snapshot(directory.snapshot)
        self.lanes.start_acquiring(0)
        self.run_pending()

    def _save(self, key, record):
        self.records[key] = record
        if record is None:
            del self.records[key]

    def copy_directory(self):
        return Directory(self.snapshot(), dict(self.records), dict(self.models))

    def shard(self, shard_id):
        return self.replicas.get_or_create(shard_id).shard

    def write(self, shard_id, key, value):
        self.replicas.write(shard_id, key, value, stamp=value)
        written, overwritten = self.models[shard_id]
        replaced = {write for write in written if write[0] == key}
        self.models[shard_id] = Model(written | {(key, value)}, overwritten | replaced)

    def merge(self, shard_id, other):
        data = other.shard(shard_id).encode_missing(self.shard(shard_id).seen)
        self.replicas.merge_missing(shard_id, decode_missing(data))
        merged = map(frozenset.union, self.models[shard_id], other.models[shard_id], strict=False)
        self.models[shard_id] = Model(*merged)

    def drop(self, shard_id):
        self.shard(shard_id)
        self.replicas.drop(shard_id)
        self.models[shard_id] = Model()

    def hand_off(self, successor):
        """Pass the lanes to `successor`, or park them if it is None."""
        self.lanes.stop_acquiring(0)
        self.lanes.hand_off_all(successor and successor.claim, ())
        self.run_pending()

    def is_exact(self, shard_id):
        live = {(key, value) for key in KEYS for *_, value in self.shard(shard_id).writes(key)}
        return live == self.models[shard_id].written - self.models[shard_id].overwritten


EMPTY_DIRECTORY = Directory([], {}, dict.fromkeys(SHARDS, Model()))


def is_history_exact(seed):
    rng, numbers = random.Random(seed), itertools.count(1)
    directories, dots = [EMPTY_DIRECTORY], []
    processes = [Process(next(numbers), EMPTY_DIRECTORY) for _ in range(3)]
    actions = ["write"] * 8 + ["merge"] * 4
    actions += ["replace", "restart"] * 2 + ["hand off", "drop", "stop", "restore"]
    for _ in range(60):
        process, other = rng.sample(processes, 2)
        index, shard_id = processes.index(process), rng.choice([0, *SHARDS])
        match rng.choice(actions):
            case "write":
                process.write(shard_id, key := rng.choice(KEYS), next(numbers))
                dots.append((shard_id, process.shard(shard_id).last_dot(key)))
            case "merge":
                process.merge(shard_id, other)
            case "hand off":
                process.hand_off(other)
                other.merge_snapshot(process.snapshot())
            case "replace":
                successor = processes[index] = Process(next(numbers), rng.choice(directories))
                process.hand_off(successor)
                successor.merge_snapshot(process.snapshot())
                directories.append(process.copy_directory())
            case "drop":
                process.drop(shard_id)
            case "restore":
                directory = rng.choice(directories)
                process.merge_snapshot(directory.snapshot)
                process.merge(shard_id, Process(next(numbers), directory))
            case "restart":
                directories.append(process.copy_directory())
                processes[index] = Process(next(numbers), directories[-1])
            case "stop":
                process.hand_off(None)
                directories.append(process.copy_directory())
                processes[index] = Process(next(numbers), rng.choice(directories[-3:]))
        if not all(map(processes[index].is_exact, SHARDS)):
            return False
    return len({*dots}) == len(dots)


@pytest.mark.slow
@pytest.mark.parametrize("histories", [50, pytest.param(3000, marks=pytest.mark.sweep)])
def test_handoff_loses_and_resurrects_no_write(histories):
    assert [seed for seed in range(histories) if not is_history_exact(seed)] == []


@pytest.mark.source_dependent
@pytest.mark.parametrize("variant", UNSAFE_VARIANTS)
def test_model_catches_unsafe_variant(variant):
    with ExitStack() as bugs:
        for bug in UNSAFE_VARIANTS[variant]:
            bugs.enter_context(bug.planted())
        assert not all(map(is_history_exact, range(200)))


@pytest.mark.source_dependent
@pytest.mark.parametrize("variant", UNSAFE_VARIANTS)
def test_unsafe_variant_still_applies(variant):
    for bug in UNSAFE_VARIANTS[variant]:
        with bug.planted():
            pass


def test_copies_of_a_directory_write_under_different_ids():
    """A lone member cannot tell a restart from a restored snapshot, so it needs a new ID."""
    original = Process(1, EMPTY_DIRECTORY)
    original.write(0, KEYS[0], 1)
    original.hand_off(None)
    first, second = (Process(number, original.copy_directory()) for number in (2, 3))
    assert first.lanes.writer.lane == second.lanes.writer.lane
    first.write(0, KEYS[1], 2)
    second.write(0, KEYS[2], 3)
    first.merge(0, second)
    assert len(first.shard(0)) == 3
