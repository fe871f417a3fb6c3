"""A model of the archive that replaces the tombstones of counter lanes without an owner.

The model shares no code with `coterie.gossip.replication.archived_parts`. Any earlier state of any
member can return at any time, which covers copied directories, backups and delayed datagrams. Any
member may archive any tombstone, even while its owner runs, so no rule relies on a timeout.
"""

import copy
import itertools
import random

import pytest

ARCHIVE = "archive"

UNSAFE_VARIANTS = (
    "remove tombstones without a record",
    "remove the archive later",
    "discard a part that returns",
    "overwrite a part that returns",
    "read one version of the archive",
    "archive the latest totals instead of the greatest",
)


class Member:
    """A causal dot store with one counter. A part is `(total, amount reset)`."""

    def __init__(self, variant, dots, *, is_old_release=False):
        self.variant, self.dots, self.is_old_release = variant, dots, is_old_release
        self.leaves, self.seen = {}, frozenset()
        self.own_parts = ()
        # Only the oracle reads the individual increments, and those that a reset has observed.
        self.increments = self.cancelled = frozenset()

    def image(self):
        """Return a process that starts from a copy of this state, and owns no lane."""
        image = copy.copy(self)
        image.own_parts = ()
        return image

    def write(self, key, payload, *, concurrent=False):
        dot = next(self.dots)
        self.seen |= {dot}
        kept = self.leaves[key] if concurrent else {}
        self.leaves = {**self.leaves, key: {} if payload is None else {**kept, dot: payload}}
        return dot

    def parts(self):
        return {
            key: tuple(map(max, zip(*versions.values(), strict=True)))
            for key, versions in self.leaves.items()
            if versions and key != ARCHIVE
        }

    def tombstones(self):
        return {key: total for key, (total, reset) in self.parts().items() if total == reset}

    def archived(self):
        versions = [*self.leaves.get(ARCHIVE, {}).values()]
        if self.variant == "read one version of the archive":
            versions = versions[:1]
        return dict(sorted(item for version in versions for item in version.items()))

    def increment(self, amount=1):
        total, reset = self.parts().get(self.own_parts and self.own_parts[-1], (0, 0))
        if total == reset:
            total = reset = 0
            self.own_parts += (next(self.dots),)
        self.increments |= {(self.write(self.own_parts[-1], (total + amount, reset)), amount)}

    def reset(self):
        for key, (total, reset) in self.parts().items():
            if total > reset:
                self.write(key, (total, total))
        self.cancelled |= self.increments

    def collect(self):
        for key in self.tombstones().keys() & self.own_parts:
            self.write(key, None)

    def archive(self):
        if self.is_old_release:
            return
        totals = [*self.archived().items(), *self.tombstones().items()]
        if self.variant != "archive the latest totals instead of the greatest":
            totals.sort()
        if self.variant == "remove the archive later" and not self.tombstones():
            self.write(ARCHIVE, None)
        elif self.variant != "remove tombstones without a record":
            self.write(ARCHIVE, dict(totals))
        for key in self.tombstones():
            self.write(key, None)

    def merge(self, other):
        leaves = {}
        for key in {**self.leaves, **other.leaves}:
            ours, theirs = self.leaves.get(key, {}), other.leaves.get(key, {})
            leaves[key] = {dot: ours[dot] for dot in ours if dot in theirs or dot not in other.seen}
            leaves[key] |= {dot: theirs[dot] for dot in theirs if dot not in self.seen}
        self.leaves = leaves
        self.seen |= other.seen
        self.increments |= other.increments
        self.cancelled |= other.cancelled
        if not self.is_old_release:
            self.restore_tombstones()

    def restore_tombstones(self):
        archived = self.archived()
        for key, (total, reset) in self.parts().items():
            if not reset < archived.get(key, 0) < total:
                continue
            if self.variant == "discard a part that returns":
                self.write(key, None)
            elif self.variant == "overwrite a part that returns":
                self.write(key, (total, archived[key]))
            else:
                self.write(key, (archived[key], archived[key]), concurrent=True)

    def expected(self):
        return sum(amount for _, amount in self.increments - self.cancelled)

    def is_exact(self):
        return sum(total - reset for total, reset in self.parts().values()) == self.expected()


def is_history_exact(seed, variant=None):
    """Run a random history. An old release must be exact once it has synced with a new member."""
    rng, dots = random.Random(seed), itertools.count(1)
    members = [Member(variant, dots, is_old_release=index == 3) for index in range(4)]
    images = [members[0].image()]
    for _ in range(100):
        member = members[index := rng.randrange(4)]
        action = rng.choice(["increment", "merge"] * 3 + ["reset", "archive"] * 2 + ["collect"])
        if rng.random() < 0.03:
            member = members[index] = Member(variant, dots, is_old_release=index == 3)
            action = "merge"
        if action == "merge":
            member.merge(rng.choice(rng.choice([images, images[-15:]])))
        else:
            getattr(member, action)()
        images.append(reader := member.image())
        if member.is_old_release:
            reader, upgraded = member.image(), Member(variant, dots)
            upgraded.merge(reader)
            reader.merge(upgraded)
        if not reader.is_exact():
            return False
    return True


@pytest.mark.parametrize("histories", [150, pytest.param(10_000, marks=pytest.mark.long)])
def test_archive_keeps_counters_exact(histories):
    assert all(map(is_history_exact, range(histories)))


@pytest.mark.parametrize("variant", UNSAFE_VARIANTS)
def test_model_catches_unsafe_variant(variant):
    assert not all(is_history_exact(seed, variant) for seed in range(3000))


def test_no_exact_rule_can_forget_the_totals():
    """Two histories end in the same states, but the counter must have different values."""

    def run(sent, unsent):
        dots = itertools.count(1)
        worker, survivor = (Member("remove tombstones without a record", dots) for _ in range(2))
        worker.increment(sent)
        survivor.merge(worker)
        worker.increment(unsent)
        survivor.reset()
        survivor.archive()
        states = [(member.leaves, member.seen) for member in (worker, survivor)]
        survivor.merge(worker)
        return states, survivor.expected()

    (states, value), (other_states, other_value) = run(5, 3), run(6, 2)
    assert states == other_states
    assert (value, other_value) == (3, 2)
