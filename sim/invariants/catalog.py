"""The names and descriptions of all invariants, and the report that collects violations."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple


class Invariant(NamedTuple):
    """A protocol guarantee. `words` is its description, which is printed when it is violated."""

    name: str
    words: str


class Violation(NamedTuple):
    """A violation of `invariant` at `node`.

    `at` is in nanoseconds, and `detail` describes what the checker observed.
    """

    invariant: Invariant
    node: str
    at: int
    detail: str


class Report:
    """Collects violations, and counts how often each invariant was checked or waived."""

    def __init__(self) -> None:
        self.violations: list[Violation] = []
        """The violations so far. Only the first violation of each invariant at each node is
        recorded.
        """
        self._reported: set[tuple[str, str]] = set()
        self.checks: Counter[str] = Counter()
        self.exemptions: Counter[str] = Counter()

    def __call__(self, invariant: str, node: str, at: int, detail: str) -> None:
        """Record a violation of the invariant named `invariant`."""
        if (invariant, node) not in self._reported:
            self._reported.add((invariant, node))
            self.violations.append(Violation(invariant_of(invariant), node, at, detail))

    def checked(self, *invariants: str) -> None:
        """Increment the check count of each of `invariants`."""
        for name in invariants:
            self.checks[name] += 1

    def exempt(self, reason: str) -> None:
        """Count a write or value that is exempt under `docs/guarantees.md`."""
        self.exemptions[reason] += 1


class StuckError(Exception):
    """Aborts a run that would never finish because a process makes no progress."""


INVARIANT_DESCRIPTIONS: Mapping[str, str] = {
    # The local state of a member.
    "sound": "the internal state of a running member is consistent (Peer.check)",
    "progress": "a member does not request wake-ups at the same instant forever",
    "bounded": "every table, queue, transfer and timer list of a member is bounded",
    "quiet": "an idle cluster sends few datagrams",
    # Membership and failure detection.
    "self-alive": "a running member considers itself alive",
    "forward": "a member's incarnation never decreases within an epoch",
    "own-word": "only a member itself raises its epoch and its incarnation",
    "precedence": "a claim about a member is replaced only by a newer claim",
    "own-record": "only a member itself changes its address or tags, or announces its leave",
    "attributed": "every accusation is signed by the member named as its accuser",
    "patient": (
        "a suspect is declared failed only after the suspicion timeout, "
        "or when enough members accuse it"
    ),
    "awake": "a paused process does not accuse its peers because of acks missed during the pause",
    "past": "a member is suspected only after a probe of its current epoch has timed out",
    "dismissed": "a member that is considered alive cannot be forced to leave",
    "departs": "a graceful leave completes in bounded time",
    "soon": "in a stable cluster, all members learn of a crash within the documented time",
    "no-return": "a failed or departed member returns only through a newer claim of its own",
    "accurate": "in a run without faults, no running member is suspected or declared failed",
    "complete": "every member detects a crashed member in bounded time",
    "live": "once its faults are healed, a majority converges in bounded time",
    "throughput": "a bulk write converges in a time that is bounded by the capacity of the links",
    "told": "each membership event is delivered once, and matches the local member table",
    "listed": "a failed or departed member stays listed until the reap timeout",
    "met": "members that start together wait for all their seeds before becoming ready",
    # Replicated data.
    "equal-state": "members that have seen the same changes are in the same state",
    "digest": "members with equal digests have seen the same changes",
    "grows": "the causal context of a running process never shrinks",
    "one-dot": "every change has one dot, and no dot is used for two changes",
    "authored": "every value in a store was written by an application",
    "kept": "a received write remains until a causally later change replaces it",
    "gone": "a replaced or removed write never reappears",
    "exact": "a counter is the sum of the changes that the member has seen since its last reset",
    "one-writer": "a counter lane has one owner, which has seen all earlier increments in it",
    "winner": "a map key or register has the latest value that was not deleted and has not expired",
    "elements": "a set, flag or multi-value register has exactly the writes unseen by any removal",
    "rights": "the rights of a bounded counter reach their heirs, and add up to its value",
    "overdrawn": "the decrements of a bounded counter never exceed its increments",
    "whole": "a ready member shows all changes of a batch, or none",
    "own-write": "applications read their own writes",
    "held": "a member has every change that its peers count as acknowledged",
    "durable": "a change that a member has held for a second survives its crash",
    # Broadcasts and queries.
    "said": "every delivered broadcast and query is unmodified and addressed to its receiver",
    "in-order": "the broadcasts of a member arrive in order, each at most once",
    "no-gap": "a broadcast is delivered only after its predecessors are delivered or reported lost",
    "answered": "a response is delivered once, unmodified, and before the query completes",
    "over": "a query completes when every target has responded or is gone, or at its deadline",
    "heard": "in a run without faults, a broadcast reaches all members within a second",
    # Presence, services, ownership and leader election.
    "present": "a presence entry is visible only while its process is considered running",
    "offered": "a service instance matches its registration, and is removed with its member",
    "owned": "the owner of a key is a member that is considered running",
    "agreed": "a member leads only after every member it considers running has seen its term",
    "one-term": "every term is unique, and later than all terms known to its leader",
    # Rate limits.
    "limited": "an exact rate limit admits no more than its rate in any window",
    "near": (
        "in a run without faults, an approximate rate limit exceeds its rate by at most the hits "
        "that other members admitted in the last second"
    ),
    # Sharded maps.
    "confirmed": (
        "an acknowledged write to a sharded map survives as long as fewer members fail than it "
        "has replicas"
    ),
    "found": (
        "a successful read of a sharded map reflects the reader's own writes, and all writes "
        "that are older than 5 s, and returns no expired entry"
    ),
    "atomic": (
        "an increment of a sharded entry is applied at most once, and is not lost while membership "
        "is stable"
    ),
    "erased": "a member that learns of an erasure has no sharded entry from before the erasure",
    # Encryption.
    "clean": "members drop no datagrams unless the network corrupts them",
    "secret": "application data never appears as plaintext in a datagram",
    "nonce": "no two datagrams are encrypted with the same nonce",
    "sealed": "a datagram that was modified in transit is rejected",
    "replay": "a replayed datagram has no effect",
    "expelled": "an expelled member has no valid secret, and is not listed as running",
}
"""The user-facing description of every invariant, by name."""


def invariant_of(name: str) -> Invariant:
    """Return the invariant named `name`."""
    return Invariant(name, INVARIANT_DESCRIPTIONS[name])


INVARIANTS = tuple(map(invariant_of, INVARIANT_DESCRIPTIONS))
