"""Names with deadlines: leases whose deadlines change, and quotas that all members write."""

import math
from typing import NamedTuple

import trio
from trio import current_time

from tests.deployments.allowances import AFTERMATH_SECONDS, MAX_HIDING_SECONDS
from tests.deployments.fleet import Process
from tests.deployments.ledger import Write
from tests.deployments.workloads.base import Workload
from tests.deployments.workloads.containers import (
    MAX_ITEMS,
    Container,
    Counter,
    Map,
    NestedMap,
    Set,
)

LEASE_TTLS_SECONDS = (1, 2, 4, 8)

SHORT_TTLS_SECONDS = (0.05, 0.3, 0.6)
"""New leases also get these deadlines, which can pass during a leave or a restart."""

QUOTA_TTL_SECONDS = 2

ACTIVE_LEASES = 4


class Reading(NamedTuple):
    items: set[int]
    ttl: float | None
    is_listed: bool


EMPTY = Reading(set(), None, is_listed=False)


class LeaseState(NamedTuple):
    """The state of a lease after a change."""

    change: Write
    container: Container
    items: set[int]
    deadline: Write | None
    """The call of `expire` that is in effect."""
    hidden_until: float | None = None
    """Set if the writer did not know that the lease had expired. No change follows then (P7)."""

    def allows(self, found: Reading, began: float) -> bool:
        if self.deadline is None:
            is_hidden = found == EMPTY and began < (self.hidden_until or 0)
            return is_hidden or found == (self.items, None, True)
        earliest, latest = self.deadline.earliest_expiry, self.deadline.latest_expiry
        if began > latest:
            return found == EMPTY
        if current_time() >= earliest:
            return found.items <= self.items
        is_ttl_right = earliest - current_time() <= (found.ttl or math.inf) <= latest - began
        return found.items == self.items and found.is_listed and is_ttl_right


class Leases(Workload):
    """Changes each name in sequence (P7), so that its contents and deadline are known exactly."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._leases: dict[str, list[LeaseState]] = {}

    async def request(self, process: Process) -> None:
        active = [*self._leases][-ACTIVE_LEASES:]
        self._check(process, active + self._sample(self._leases, 3))
        if not active or self._random.random() < 0.25:
            self.create(process)
        for lease in self._sample(active, 2):
            self.change(process, lease)

    def create(self, process: Process, ttl: float | None = None) -> str:
        """Create a lease with a deadline, and return its name."""
        self._leases[lease := self._unique("lease")] = []
        ttl = ttl or self._random.choice(LEASE_TTLS_SECONDS + SHORT_TTLS_SECONDS)
        self._change(process, lease, "add", ttl)
        return lease

    def renew(self, process: Process, lease: str) -> None:
        """Extend the deadline of `lease`, or add an item if `process` has missed its expiry."""
        self._change_if_known(process, lease, "expire", 3000)

    def change(self, process: Process, lease: str) -> None:
        """Make a random change to `lease`, if P7 allows one."""
        self._change_if_known(process, lease, *self._draw_change())

    async def write_after_deadline(self, process: Process) -> None:
        """Use the name that expires next again, before the members have agreed on its expiry."""
        now = current_time()
        deadlines = {lease: states[-1].deadline for lease, states in self._leases.items()}
        due = [(each.expired_at, lease) for lease, each in deadlines.items() if each]
        if upcoming := [(time, lease) for time, lease in due if now < time < now + 1]:
            time, lease = min(upcoming)
            await trio.sleep_until(time + self._random.choice([0.001, 0.01, 0.1]))
            await trio.lowlevel.checkpoint_if_cancelled()
            self.change(process, lease)

    def _draw_change(self) -> tuple[str, float | None]:
        action = self._random.choice(["add", "add", "expire", "expire", "drop", "empty"])
        return action, self._random.choice([None, None, None, 3000, *LEASE_TTLS_SECONDS])

    def _change_if_known(
        self, process: Process, lease: str, action: str, ttl: float | None
    ) -> None:
        states, is_known = self._leases.get(lease), self._ledger.knowledge_of(process)
        if not states or states[-1].hidden_until or self._may_have_missed_deadline(process, states):
            return
        if len(states) < MAX_ITEMS and all(is_known(state.change) for state in states):
            self._change(process, lease, action, ttl)
        elif len(states) == 1 and current_time() > states[0].change.expired_at:
            self._add_unaware(process, states)

    def _add_unaware(self, process: Process, states: list[LeaseState]) -> None:
        """Add an item to a lease of whose expiry `process` has not heard. The item must survive."""
        creation, container, *_ = states[0]
        if isinstance(container, (Map, Set)):
            write = self._ledger.write(process, container.add, 1)
            hidden_until = creation.latest_expiry + MAX_HIDING_SECONDS
            states.append(LeaseState(write, container, {1}, None, hidden_until))

    def _may_have_missed_deadline(self, process: Process, states: list[LeaseState]) -> bool:
        """Return whether `process` may not know yet that its own writes have expired (A13)."""
        deadline, now = states[-1].deadline, current_time()
        return (
            deadline is not None
            and deadline.writer is not process
            and (
                self._timeline.start_of_split(now) <= deadline.ended
                or process.ready_at > max(deadline.earliest_expiry, now - AFTERMATH_SECONDS)
            )
            and now >= deadline.earliest_expiry
            and any(state.change.writer is process for state in states)
        )

    def _change(self, process: Process, lease: str, action: str, ttl: float | None) -> None:
        states = self._leases[lease]
        _, old, items, deadline = states[-1][:4] if states else (None, None, set(), None)
        if deadline and current_time() > deadline.expired_at:
            action, items, deadline = "add", set(), None
        elif deadline and current_time() >= deadline.earliest_expiry:
            return
        # A name that has expired or was dropped is free for any type.
        new = old
        if not items or action in ("drop", "empty"):
            other = self._random.choice([Counter, Map, Set, NestedMap])(lease)
            new = self._random.choice([old or other, other])
        write = self._ledger.write(process, _change, old, new, action, len(states), ttl, ttl=ttl)
        if deadline and write.ended >= deadline.earliest_expiry:
            # A real process was so slow that the change may have come before or after the deadline.
            del self._leases[lease]
        if action != "expire":
            items = {len(states), *(items if action == "add" else ())}
        if ttl or action != "add":
            deadline = write if ttl else None
        states.append(LeaseState(write, new, items, deadline))

    def list_expired(self, process: Process, before: float) -> list[str]:
        """Return the leases that `process` must know to have expired before the time `before`."""
        is_known = self._ledger.knowledge_of(process)
        return [
            lease
            for lease, states in self._leases.items()
            if (deadline := states[-1].deadline) and deadline.expired_at < before
            if all(is_known(state.change) for state in states)
        ]

    async def check_all(self, process: Process) -> None:
        self._check(process, [*self._leases])

    def _check(self, process: Process, leases: list[str]) -> None:
        is_known, began = self._ledger.knowledge_of(process), current_time()
        for lease in leases:
            states = self._leases[lease]
            if all(is_known(state.change) for state in states):
                self._timeline.counts["checked reads"] += 1
                found = process.call(_read, states[-1].container)
                if self._may_have_missed_deadline(process, states):
                    found = _excuse_own_items(found, process, states)
                if not states[-1].allows(found, began):
                    self._fail(
                        f"{states[-1].container} is {found} at {process}, but should have"
                        f" {states[-1].items} until"
                        f" the expiry of {states[-1].deadline}: {[s.change for s in states[-4:]]}"
                    )


class Hit(NamedTuple):
    """An increment of a quota. Its write has a TTL if the writer has also set a deadline."""

    write: Write
    outlives: list[Write]
    """The deadlines that the writer knew, and that had passed."""


class Quotas(Workload):
    """Increments a counter at all members, and calls `expire` whenever `ttl` is None."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._quotas: dict[Container, list[Hit]] = {}
        self._hits = 0

    async def request(self, process: Process) -> None:
        await self.check_all(process)
        quota = Counter(f"quota {self._hits // 20};")
        self._hits += 1
        hits, is_known = self._quotas.setdefault(quota, []), self._ledger.knowledge_of(process)
        passed = [w for w, _ in hits if w.expired_at < current_time() and is_known(w)]
        write = self._ledger.write(process, _hit, quota, len(hits))
        write.ttl = write.value
        hits.append(Hit(write, passed))

    async def check_all(self, process: Process) -> None:
        is_known, began = self._ledger.knowledge_of(process), current_time()
        for quota, hits in self._quotas.items():
            if not all(is_known(hit.write) for hit in hits):
                continue
            found, deadlines = process.call(_read, quota), [w for w, _ in hits if w.ttl]
            # The hits that a split has delayed count until their expiry is reported (A13).
            split = self._timeline.start_of_split(began)
            late = {i for i, (w, _) in enumerate(hits) if w.ended >= split and w.writer != process}
            late |= {i for i, (w, _) in enumerate(hits) if self._is_delayed(w, process, began)}
            is_gone = found == EMPTY or set() < found.items <= late
            if not is_gone and all(each.latest_expiry < began for each in deadlines):
                self._fail(f"{quota} is {found} at {process}, after the expiry of {deadlines[-3:]}")
            passed = {each for each in deadlines if each.earliest_expiry <= current_time()}
            for item, (write, outlives) in enumerate(hits):
                if item not in found.items and passed.issubset(outlives):
                    self._fail(f"{quota} at {process} has lost {write} early: {deadlines[-3:]}")

    def _is_delayed(self, write: Write, reader: Process, now: float) -> bool:
        """Return whether a download over a slow link may have delayed `write` for long (A13)."""
        writer = write.writer
        if writer == reader or self._setup.handicap_of(writer.host) != "slow link":
            return False
        download_end = min(writer.ready_at, writer.exited_at)
        return write.ended < writer.ready_at and now < download_end + AFTERMATH_SECONDS


def _excuse_own_items(found: Reading, process: Process, states: list[LeaseState]) -> Reading:
    """Return `EMPTY` if `process` has added all items in `found`. Each change adds its index."""
    own = {item for item, state in enumerate(states) if state.change.writer is process}
    return EMPTY if found.items and found.items <= own else found


def _read(node, container: Container) -> Reading:
    name = container.name
    return Reading(container.read(node), node.ttl(name), name in node.names(name))


def _change(
    node, old: Container, lease: Container, action: str, item: int, ttl: float | None
) -> str:
    while action == "empty" and old.remove(node):
        pass
    if action in ("drop", "empty"):
        old.drop(node)
    if action != "expire":
        lease.add(node, item)
    if (ttl or action == "expire") and node.names(lease.name):
        node.expire(lease.name, ttl)
    return action


def _hit(node, quota: Container, item: int) -> float | None:
    quota.add(node, item)
    if node.ttl(quota.name) is not None or not node.names(quota.name):
        return None
    node.expire(quota.name, QUOTA_TTL_SECONDS)
    return QUOTA_TTL_SECONDS
