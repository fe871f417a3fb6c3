"""Checks the archive of counter parts against a model that remembers every change and reset.

Any earlier state of any member can return at any time, which covers copied directories, backups and
delayed datagrams. Any member may archive any tombstone, even while its owner runs, so no rule
relies on a timeout.
"""

import itertools
import random
from typing import NamedTuple

import pytest

from coterie.crdt import PNCounter
from coterie.crdt.store.formats import INTERNAL_KEY_PREFIX
from tests.crdt.lane_owner import LaneOwner
from tests.planting import Bug

NAMES = "ab"

ARCHIVE = "gossip.counters.archived_parts:ArchivedParts"

UNSAFE_VARIANTS = {
    "remove tombstones without a record": Bug(f"{ARCHIVE}._archive_slice", "(writes,", "([],"),
    "forget the earlier totals": Bug(f"{ARCHIVE}._archive_slice", "self.totals_of(block)", "{}"),
    "forget the decrements": Bug(f"{ARCHIVE}._archive_slice", "= up, down", "= up, 0"),
    "discard a part that returns": Bug(
        "crdt.maintenance.erasure:restore_tombstone",
        "[(key, (up, down, up, down), 0)], (), concurrent=True",
        "[], [key]",
    ),
    "overwrite a part that returns": Bug(
        "crdt.maintenance.erasure:restore_tombstone",
        "(up, down, up, down), 0)], (), concurrent=True",
        "(*max(write[3] for write in store.entries[key])[:2], up, down), 0)], ()",
    ),
    "read one version of the archive": Bug(f"{ARCHIVE}.totals_of", "(block))", "(block)[:1])"),
    "archive the latest totals instead of the greatest": Bug(
        "crdt.maintenance.part_archive:merge_totals", "**later", "**right"
    ),
}


class Image(NamedTuple):
    """An earlier state of a member."""

    snapshot: list
    changes: frozenset
    cancelled: frozenset


class Member(LaneOwner):
    """A member, with the changes that it has seen and those that a reset has observed."""

    def __init__(self, number):
        super().__init__(number)
        self.changes = self.cancelled = frozenset()

    def image(self):
        return Image(self.snapshot(), self.changes, self.cancelled)

    def add(self, name, amount):
        counter = self.store.open(name, PNCounter)
        (counter.increment if amount > 0 else counter.decrement)(abs(amount))
        self.changes |= {(name, amount, object())}

    def reset(self, name):
        self.store.open(name, PNCounter).reset()
        self.cancelled |= {change for change in self.changes if change[0] == name}

    def archive(self):
        """Remove the tombstones of the own lane, and archive all others."""
        while self.store.truncate_log(self.store.context.copy()):
            pass
        self.run_pending()
        while on_due := self.timers.pop("archive", None):
            on_due(0)

    def merge(self, image):
        self.merge_snapshot(image.snapshot)
        self.changes |= image.changes
        self.cancelled |= image.cancelled

    def value(self, name):
        return self.store.open(name, PNCounter).value

    def expected(self, name):
        return sum(amount for each, amount, _ in self.changes - self.cancelled if each == name)


def is_history_exact(seed):
    rng, numbers = random.Random(seed), itertools.count(1)
    worker, *members = (Member(next(numbers)) for _ in range(4))
    images, names = [worker.image()], NAMES[: rng.choice([1, 2])]
    # The worker learns of no reset, so all its later changes continue the archived parts.
    versions = []
    for _ in range(6):
        worker.add(rng.choice(names), rng.choice([1, 1, -100]))
        versions.append(worker.image())
    for step in range(36):
        index = rng.randrange(3)
        if rng.random() < 0.05:
            members[index] = Member(next(numbers))
        member = members[index]
        match rng.choice(["receive", "merge", "reset", "archive"] * 3 + ["add"] * (seed % 4)):
            case "receive":
                member.merge(rng.choice(versions[: 2 + step // 6][-2:]))
            case "add":
                member.add(rng.choice(names), rng.choice([1, 1, -100]))
            case "merge":
                member.merge(rng.choice(rng.choice([images, images[-10:]])))
            case "reset":
                member.reset(rng.choice(names))
            case "archive":
                member.archive()
        member.run_pending()
        images.append(member.image())
        if any(member.value(name) != member.expected(name) for name in names):
            return False
    for member in members:
        for image in rng.sample(images, 3):
            member.merge(image)
            member.archive()
        member.merge(versions[-1])
    return all(each.value(name) == each.expected(name) for each in members for name in names)


@pytest.mark.slow
@pytest.mark.parametrize("histories", [120, pytest.param(3000, marks=pytest.mark.sweep)])
def test_archive_keeps_counters_exact(histories):
    assert [seed for seed in range(histories) if not is_history_exact(seed)] == []


@pytest.mark.source_dependent
@pytest.mark.parametrize("variant", UNSAFE_VARIANTS)
def test_model_catches_unsafe_variant(variant):
    with UNSAFE_VARIANTS[variant].planted():
        assert not all(map(is_history_exact, range(400)))


@pytest.mark.source_dependent
@pytest.mark.parametrize("variant", UNSAFE_VARIANTS)
def test_unsafe_variant_still_applies(variant):
    with UNSAFE_VARIANTS[variant].planted():
        pass


def test_no_exact_rule_can_forget_the_totals():
    """Two histories differ only in the archive, but the counter must have different values."""

    def run(sent, unsent):
        worker, survivor = Member(1), Member(2)
        worker.add("a", sent)
        survivor.merge(worker.image())
        worker.add("a", unsent)
        survivor.reset("a")
        survivor.archive()
        assert all(key.startswith(INTERNAL_KEY_PREFIX) for key in survivor.store.entries)
        states = worker.store.digest(), survivor.store.context.copy()
        survivor.merge(worker.image())
        return states, survivor.value("a")

    (states, value), (other_states, other_value) = run(5, 3), run(6, 2)
    assert states == other_states
    assert (value, other_value) == (3, 2)
