"""A model of the writer IDs that processes pass on, so that the context of a shard stays small.

The model has one shard, and shares no code with `coterie.crdt.shard_writer`. Any earlier state can
return, as a directory or in a backup, and a process can drop its replica at any time. The oracle
identifies each write by a number that is unique even if its dot is not.
"""

import itertools
import random
from typing import NamedTuple

import pytest

UNSAFE_VARIANTS = (
    "reuse the ID that a graceful stop left on the disk",
    "keep writing after the handoff",
    "continue from the local context",
    "count the predecessor's dots as seen",
    "accept a handoff twice",
    "forget the IDs without live writes",
)


class Replica(NamedTuple):
    live: frozenset = frozenset()
    """The live writes, as `(dot, key, number)`."""
    seen: frozenset = frozenset()
    written: frozenset = frozenset()
    overwritten: frozenset = frozenset()

    def write(self, dot, key, number):
        write, replaced = (dot, key, number), {write for write in self.live if write[1] == key}
        live = self.live - replaced | {write}
        return Replica(live, self.seen | {dot}, self.written | {write}, self.overwritten | replaced)

    def merge(self, other):
        live = self.live & other.live
        live |= {write for write in self.live if write[0] not in other.seen}
        live |= {write for write in other.live if write[0] not in self.seen}
        return Replica(live, *map(frozenset.union, self[1:], other[1:]))

    def is_exact(self):
        return self.live == self.written - self.overwritten


class Process:
    def __init__(self, variant, numbers, replica=None, parked=None):
        self.variant, self.numbers = variant, numbers
        self.replica = replica or Replica()
        self.last_dot = next(numbers), 0
        self.handoffs = []
        if parked and variant == "reuse the ID that a graceful stop left on the disk":
            self.last_dot = parked

    def write(self, key):
        (writer, counter), seen = self.last_dot, self.replica.seen
        if self.variant == "continue from the local context":
            counter = max((number for name, number in seen if name == writer), default=0)
        elif self.variant == "count the predecessor's dots as seen":
            seen |= {(writer, number) for number in range(1, counter + 1)}
        elif self.variant == "forget the IDs without live writes":
            writers = {name for (name, _), _, _ in self.replica.live}
            seen = frozenset(dot for dot in seen if dot[0] in writers)
        self.last_dot = writer, counter + 1
        self.replica = self.replica._replace(seen=seen).write(
            self.last_dot, key, next(self.numbers)
        )

    def release(self):
        released = self.last_dot
        if self.variant != "keep writing after the handoff":
            self.last_dot = next(self.numbers), 0
        return released

    def accept(self):
        if self.handoffs:
            is_kept = self.variant == "accept a handoff twice"
            self.last_dot = self.handoffs[-1] if is_kept else self.handoffs.pop()


def is_history_exact(seed, variant=None):
    rng, numbers = random.Random(seed), itertools.count()
    processes = [Process(variant, numbers) for _ in range(3)]
    disks = [(Replica(), None)]
    for _ in range(80):
        process = processes[index := rng.randrange(3)]
        match rng.choice(["write", "merge"] * 3 + ["hand off", "accept", "drop", "stop", "save"]):
            case "write":
                process.write(rng.randrange(3))
            case "merge":
                sources = [other.replica for other in processes] + [rng.choice(disks)[0]]
                process.replica = process.replica.merge(rng.choice(sources))
            case "hand off":
                rng.choice(processes).handoffs.append(process.release())
            case "accept":
                process.accept()
            case "drop":
                process.replica = Replica()
            case "save":
                disks.append((process.replica, None))
            case "stop":
                disks.append((process.replica, process.release()))
                processes[index] = Process(variant, numbers, *rng.choice(disks))
        if not process.replica.is_exact():
            return False
    return True


@pytest.mark.parametrize("histories", [300, pytest.param(10_000, marks=pytest.mark.long)])
def test_handoff_loses_and_resurrects_no_write(histories):
    assert all(map(is_history_exact, range(histories)))


@pytest.mark.parametrize("variant", UNSAFE_VARIANTS)
def test_model_catches_unsafe_variant(variant):
    assert not all(is_history_exact(seed, variant) for seed in range(300))


def test_parked_id_loses_the_writes_of_both_copies_of_a_directory():
    """A lone member cannot tell a restart from a restored snapshot, so it needs a new ID."""
    numbers = itertools.count()
    first, second = (Process(UNSAFE_VARIANTS[0], numbers, parked=("id", 0)) for _ in range(2))
    first.write("a")
    second.write("b")
    assert not first.replica.merge(second.replica).live
