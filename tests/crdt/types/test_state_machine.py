"""Runs random operations and faults on the replicas of one value, and checks the reference model.

Replicas update, receive deltas any number of times or not at all, merge states, fork and crash. New
replicas resume from saved states under new names. After every step, the affected replica must match
the reference. At the end, all surviving replicas must have identical encodings.
"""

from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)

from coterie.crdt import Delta, HybridClock
from tests.crdt.examples import SCALE
from tests.crdt.histories import ReplicaGroup
from tests.crdt.laws import REPLICAS, SUBJECTS, Subject

STEPS = 40
EXAMPLES = 10
MAX_REPLICAS = 5

choices = st.integers(0, 63)


class ReplicaMachine(RuleBasedStateMachine):
    """A group of replicas whose membership changes."""

    def __init__(self, subject: Subject) -> None:
        super().__init__()
        self.subject = subject
        self.group = ReplicaGroup(subject)
        self.saved: list[tuple[bytes, frozenset[int]]] = []
        self.created = 0

    def name(self, choice: int) -> str:
        names = list(self.group.values)
        return names[choice % len(names)]

    def new_name(self) -> str:
        self.created += 1
        return f"born{self.created}"

    @property
    def can_add_replica(self) -> bool:
        return len(self.group.values) < MAX_REPLICAS

    @initialize(data=st.data())
    def make_initial_changes(self, data: st.DataObject) -> None:
        for name in REPLICAS:
            self.change(REPLICAS.index(name), data)

    @rule(replica=choices, data=st.data())
    def change(self, replica: int, data: st.DataObject) -> None:
        name = self.name(replica)
        for call in data.draw(st.lists(self.subject.changes, min_size=1, max_size=4)):
            before, delta_count = self.group.values[name].to_bytes(), len(self.group.deltas)
            self.group.change(name, call)
            rejected = len(self.group.deltas) == delta_count
            assert not rejected or self.group.values[name].to_bytes() == before
            self.group.check(name)

    @rule(replica=choices, other=choices, call=st.data())
    def change_and_deliver(self, replica: int, other: int, call: st.DataObject) -> None:
        """Make an update, and deliver its delta immediately to a single replica."""
        self.change(replica, call)
        if self.group.deltas:
            self.deliver(other, len(self.group.deltas) - 1)

    @rule(replica=choices, which=choices)
    def deliver(self, replica: int, which: int) -> None:
        """Deliver an arbitrary earlier delta, which may be a duplicate."""
        if self.group.deltas:
            delta, events = self.group.deltas[which % len(self.group.deltas)]
            name = self.name(replica)
            self.group.values[name].merge(Delta.from_bytes(delta.to_bytes()))
            self.group.reference.deliver(name, events)
            self.group.check(name)

    @rule(which=choices, other=choices)
    def join_deltas(self, which: int, other: int) -> None:
        """Join two deltas into a new delta."""
        if self.group.deltas:
            count = len(self.group.deltas)
            (one, events), (two, other_events) = (
                self.group.deltas[at % count] for at in (which, other)
            )
            self.group.deltas.append((one.join(two), events | other_events))

    @rule(which=choices)
    def lose(self, which: int) -> None:
        if self.group.deltas:
            self.group.deltas.pop(which % len(self.group.deltas))

    @rule(replica=choices, other=choices)
    def merge(self, replica: int, other: int) -> None:
        self.group.merge(self.name(replica), self.name(other))
        self.group.check(self.name(replica))

    @precondition(lambda self: self.can_add_replica)
    @rule(replica=choices, with_clock=st.booleans())
    def fork(self, replica: int, with_clock: bool) -> None:
        name, clock = self.new_name(), HybridClock(lambda: 1000) if with_clock else None
        fork = self.group.values[self.name(replica)].fork(name, clock=clock)
        self.add(name, fork, self.group.reference.state(self.name(replica)))

    @rule(replica=choices)
    def save(self, replica: int) -> None:
        name = self.name(replica)
        self.saved.append((self.group.values[name].to_bytes(), self.group.reference.state(name)))

    @precondition(lambda self: self.can_add_replica and self.saved)
    @rule(which=choices)
    def restore(self, which: int) -> None:
        """Load a saved state as a new replica, in addition to the replica that saved it."""
        (data, events), name = self.saved[which % len(self.saved)], self.new_name()
        clock = HybridClock(lambda: 1000)
        self.add(name, self.subject.type.from_bytes(data, name, clock=clock), events)

    @precondition(lambda self: self.saved)
    @rule(replica=choices, which=choices)
    def crash(self, replica: int, which: int) -> None:
        """Lose a replica with its unsent updates, and start a new replica from a saved state."""
        del self.group.values[self.name(replica)]
        self.restore(which)

    @rule()
    def collect(self) -> None:
        """Merge all states and all deltas in flight, and then collect the tombstones."""
        first = self.name(0)
        for delta, events in self.group.deltas:
            self.group.values[first].merge(delta)
            self.group.reference.deliver(first, events)
        # States saved before a collection must never be restored after it.
        self.saved.clear()
        self.group.converge()
        dropped = set()
        for name, value in self.group.values.items():
            residue = value.residue
            dropped.add(value.collect(value.context))
            assert (value.residue, dropped) == (0, {residue})
            self.group.check(name)

    def add(self, name: str, value: Any, events: frozenset[int]) -> None:
        self.group.values[name] = value
        self.group.reference.deliver(name, events)
        self.group.check(name)

    def teardown(self) -> None:
        self.group.converge()
        for name, value in self.group.values.items():
            self.group.check(name)
            assert value == self.group.values[self.name(0)]
            assert value.to_bytes() == self.group.values[self.name(0)].to_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("subject", SUBJECTS, ids=repr)
def test_replicas_match_the_reference_under_random_faults(subject: Subject) -> None:
    examples = max(EXAMPLES, 6 * SCALE)  # more of them in `make long`
    machine: Any = lambda: ReplicaMachine(subject)  # noqa: E731  # The parameter is typed as a class.
    run_state_machine_as_test(
        machine, settings=settings(max_examples=examples, stateful_step_count=STEPS)
    )
