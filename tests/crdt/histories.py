"""Random histories of a few replicas of one value, run on the real types and on the reference."""

from typing import Any

from hypothesis import strategies as st

from coterie.crdt import Delta
from tests.crdt.laws import REPLICAS, Change, Subject, change

Step = tuple[Any, ...]
History = list[Step]

names = st.sampled_from(REPLICAS)


def histories(subject: Subject, size: int = 24) -> st.SearchStrategy[History]:
    """Generate local updates, delta deliveries in any order or multiplicity, and state merges."""
    step = st.one_of(
        st.tuples(st.just("change"), names, subject.changes),
        st.tuples(st.just("change"), names, subject.changes),
        st.tuples(st.just("deliver"), names, st.integers(0, 63)),
        st.tuples(st.just("merge"), names, names),
    )
    return st.lists(step, min_size=size // 2, max_size=size)


class ReplicaGroup:
    """The replicas of one value, the reference model, and every delta created so far."""

    def __init__(self, subject: Subject) -> None:
        self.subject = subject
        self.values: dict[str, Any] = {name: subject.new(name) for name in REPLICAS}
        self.reference = subject.reference()
        self.deltas: list[tuple[Delta, Any]] = []

    def run(self, history: History, *, checked: bool = False) -> ReplicaGroup:
        for kind, name, argument in history:
            self._step(kind, name, argument)
            if checked:
                self.check(name)
        return self

    def _step(self, kind: str, name: str, argument: Any) -> None:
        if kind == "change":
            self.change(name, argument)
        elif kind == "merge":
            self.merge(name, argument)
        elif self.deltas:
            delta, reference_delta = self.deltas[argument % len(self.deltas)]
            self.values[name].merge(delta)
            self.reference.deliver(name, reference_delta)

    def change(self, name: str, call: Change) -> None:
        """Apply a local update, and assert that it fails exactly if the reference rejects it."""
        delta = change(self.values[name], call)
        reference_delta = self.reference.change(name, call, delta)
        assert (delta is None) is (reference_delta is None)
        if delta is not None:
            self.deltas.append((delta, reference_delta))

    def merge(self, name: str, other: str) -> None:
        """Merge the full state of replica `other` into replica `name`."""
        self.values[name].merge(self.values[other])
        self.reference.merge(name, other)

    def check(self, name: str) -> None:
        value = self.values[name]
        value._kernel.check()
        assert self.subject.read(value) == self.reference.read(name)

    def parts(self) -> list[Any]:
        """Return everything that can be merged: all states and all deltas."""
        return [*self.values.values(), *(delta for delta, _ in self.deltas)]

    def converge(self) -> None:
        """Merge full states between all pairs of replicas until they converge."""
        for _ in range(2):
            for name in self.values:
                for other in self.values:
                    self.merge(name, other)
