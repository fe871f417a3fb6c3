"""Concurrent adds and removals in every data type, under names that are dropped and used again.

One rule covers all types: a member shows each item whose add it has seen, unless the item was
removed, and shows no item whose removal it has seen.
"""

from collections import defaultdict
from dataclasses import dataclass, field

from coterie.crdt import CausalContext
from coterie.node import internal_api
from tests.deployments.fleet import Process
from tests.deployments.ledger import Write
from tests.deployments.workloads import containers
from tests.deployments.workloads.base import Workload
from tests.deployments.workloads.containers import MAX_ITEMS, Container

COMMON_KINDS = (containers.Counter, containers.Total, containers.MultiValueRegister)

OTHER_KINDS = (
    containers.Set,
    containers.Map,
    containers.GrowOnlyCounter,
    containers.BoundedCounter,
    containers.Flags,
    containers.NestedMap,
    containers.Batch,
    containers.FrameworkCache,
    containers.CachedCounter,
    containers.Sessions,
)


@dataclass
class Value:
    """The changes to one container, by item."""

    container: Container
    adds: list[Write] = field(default_factory=list)
    removals: dict[int, list[Write]] = field(default_factory=lambda: defaultdict(list))


class Values(Workload):
    """Uses only some of the types in each history, so that changes to one value often collide."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._values: list[Value] = []
        kinds = [*COMMON_KINDS, *self._sample(OTHER_KINDS, 5)]
        if not self._setup.uses_counters:
            kinds = [containers.MultiValueRegister, containers.Set, containers.Sessions]
        self._current = {kind: self.create(kind) for kind in kinds}

    def create(self, kind: type[Container]) -> Value:
        self._values.append(Value(kind(self._unique(kind.__name__))))
        return self._values[-1]

    async def request(self, process: Process) -> None:
        self._check(process, [*self._current.values()])
        writes = {kind: self._change_any(process, kind) for kind in self._sample(self._current, 3)}
        if write := writes.get(containers.Sessions):
            await process.call_async(_wait_like_a_session, write.dots, self._timeout)
            if process.ready_at <= write.began and not self._timeline.has_fault_since(write.began):
                self._promises.check_session(process, write)

    def change_all(self, process: Process) -> None:
        for kind in self._current:
            self._change_any(process, kind)

    def _change_any(self, process: Process, kind: type[Container]) -> Write:
        if len(self._current[kind].adds) == MAX_ITEMS:
            self._current[kind] = self.create(kind)
        value = self._current[kind]
        method = self._random.choice(kind.CHANGES)
        if kind is containers.BoundedCounter and method == "drop":
            # An increment that is concurrent with the drop may be dropped too (P6).
            if all(map(self._ledger.knowledge_of(process), value.adds)):
                self._current[kind] = self.create(kind)
            else:
                method = "add"
        return self.change(process, value, method)

    def change(self, process: Process, value: Value, method: str) -> Write:
        """Call a method of the container of `value`, and record what it has added and removed."""
        write = self._ledger.write(process, getattr(value.container, method), len(value.adds))
        for item in write.value or ():
            value.removals[item].append(write)
        write.value = method
        if method == "add":
            value.adds.append(write)
        return write

    async def check_all(self, process: Process) -> None:
        self._check(process, self._values)

    def _check(self, process: Process, values: list[Value]) -> None:
        is_known = self._ledger.knowledge_of(process)
        self._timeline.counts["checked reads"] += len(values)
        for value in values:
            found, where = process.call(value.container.read), f"{value.container} at {process}"
            if unknown := found.difference(range(len(value.adds))):
                self._fail(f"{where} has the items {unknown}, which nobody added")
            for item, add in enumerate(value.adds):
                removals = value.removals.get(item, ())
                if item in found and any(map(is_known, removals)):
                    self._fail(f"{where} has the item {item} of {add}, despite {removals}")
                # A cached total is visible only with its entry, which an earlier add has created.
                is_cached = isinstance(value.container, containers.CachedCounter)
                needed = value.adds[: item + 1] if is_cached else [add]
                if item not in found and not removals and all(map(is_known, needed)):
                    self._fail(f"{where} lacks the item {item} of {add}")

    def has_exact_rights(self, *, are_recovered: bool = False) -> bool:
        """Return whether the running members can spend each bounded counter exactly once."""
        for value in self._values:
            if isinstance(value.container, containers.BoundedCounter):
                running, name = self._timeline.fleet.running, value.container.name
                rights, totals = zip(*(p.call(_read_rights, name) for p in running), strict=True)
                # A fault can leave rights without an heir (A10).
                may_lack_heir = self._has_faults() and not are_recovered
                if sum(rights) > totals[0] or (sum(rights) < totals[0] and not may_lack_heir):
                    return False
        return True

    def _has_faults(self) -> bool:
        timeline = self._timeline
        return bool(timeline.faults) or any(each.is_killed for each in timeline.fleet.processes)


def _read_rights(node, name: str) -> tuple[int, int]:
    return node.bounded(name).rights, node.bounded(name).value


async def _wait_like_a_session(node, dots, timeout: float) -> None:
    await internal_api.wait_for_acks(node, CausalContext(dots), timeout)
