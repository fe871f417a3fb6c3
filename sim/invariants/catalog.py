"""The invariants of every run, whatever its seed: the name of each, and the sentence for users."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple


class Invariant(NamedTuple):
    """A promise of the protocols: `words` is printed when it is broken."""

    name: str
    words: str


class Broken(NamedTuple):
    """A violation: the invariant, the node, the time in nanoseconds, and what the checker saw."""

    invariant: Invariant
    node: str
    at: int
    detail: str


class Report:
    """Collects violations, and counts how often each invariant was checked or waived."""

    def __init__(self) -> None:
        self.broken: list[Broken] = []
        """The violations so far, each invariant once per node."""
        self._known: set[tuple[str, str]] = set()
        self.checks: Counter[str] = Counter()
        self.exemptions: Counter[str] = Counter()

    def __call__(self, invariant: str, node: str, at: int, detail: str) -> None:
        """Record a violation of the invariant of this name."""
        if (invariant, node) not in self._known:
            self._known.add((invariant, node))
            self.broken.append(Broken(invariant_of(invariant), node, at, detail))

    def checked(self, *invariants: str) -> None:
        """Count one check of each of these invariants."""
        for name in invariants:
            self.checks[name] += 1

    def exempt(self, reason: str) -> None:
        """Count one write or value to which an exception in `docs/guarantees.md` applied."""
        self.exemptions[reason] += 1


class StuckError(Exception):
    """Ends a run that would go on for ever: the process of a host makes no progress."""


WORDS: Mapping[str, str] = {
    # Of each member by itself.
    "sound": "the internal state of a running member is consistent (Peer.check)",
    "progress": "a member does not ask to be woken at the same moment without end",
    "bounded": "every table, queue, transfer and timer list of a member has a limit",
    "quiet": "an idle cluster sends few datagrams",
    # Of members about each other.
    "self-alive": "a running member considers itself alive",
    "forward": "within one boot of a member, its incarnation never decreases",
    "own-word": "only a member itself raises its epoch and its incarnation",
    "precedence": "a claim about a member is replaced only by a newer claim",
    "own-record": "only a member itself changes its address or tags, or says that it has left",
    "attributed": "an accusation was made by the member that it names as accuser",
    "patient": (
        "a suspect is declared failed only after its time to refute, "
        "or when enough members accuse it"
    ),
    "awake": "a process that stood still does not accuse others because of the answers it missed",
    "past": "a member is suspected only after it was probed in this boot and had time to answer",
    "dismissed": "a member that is believed alive cannot be forced to leave",
    "departs": "a member that is told to leave has left in bounded time",
    "soon": "in a settled cluster, all members learn of a crash in the documented time",
    "no-return": "a member that failed or left returns only by its own newer claim",
    "accurate": "in a run without faults, no running member is suspected or failed",
    "complete": "every member detects a crashed member in bounded time",
    "live": "a majority whose faults are healed agrees in bounded time",
    "told": "each membership event reaches the user once, and matches the table of that member",
    "listed": "a member that failed or left stays listed until its time is over",
    "met": "members that start together do not take each other for the whole cluster",
    # Of data.
    "equal-state": "members that have seen the same changes are in the same state",
    "digest": "members with equal digests have seen the same changes",
    "grows": "while a process runs, the set of changes that it has seen only grows",
    "one-dot": "every change has one dot, and no dot is used for two changes",
    "authored": "every value in a store was written by a user",
    "kept": "a write that was seen lives until a change that had seen it replaces it",
    "gone": "a write that was replaced or removed does not come back",
    "exact": "a counter is the sum of the changes that the member has seen since its last reset",
    "one-writer": "a counter lane has one owner, which has seen all earlier increments in it",
    "winner": "a map key or register has the latest value that was not deleted and has not expired",
    "elements": "a set, flag or multi-value register has exactly the writes that no removal saw",
    "rights": "when all members are back, the rights of a bounded counter add up to its value",
    "overdrawn": "all members together never take more from a bounded counter than was added to it",
    "whole": "a ready member shows all changes of a batch, or none",
    "own-write": "users read their own writes",
    "held": "a member that others count as holding a change does hold it",
    "durable": "a change that a member has held for a second survives its crash",
    # Of what users tell each other.
    "said": "every broadcast and query that arrives was sent so, and to that member",
    "in-order": "the broadcasts of a member arrive in order, each at most once",
    "no-gap": "when a broadcast arrives, all before it have arrived or were reported as lost",
    "answered": "an answer arrives once, before the query ends, and as that member gave it",
    "over": "a query ends when every member asked has answered or is gone, or at its deadline",
    "heard": "in a run without faults, a broadcast reaches all members in a second",
    # Of who is here, and who leads.
    "present": "an entry is present only while the process that added it is taken to run",
    "offered": "an instance of a service is as its own member has registered it, and gone with it",
    "owned": "the owner of a key is a member that is taken to run",
    "agreed": "a member leads only after all that it takes to run have seen its term",
    "one-term": "no term is given twice, and each is later than all that its leader has seen",
    # Of limits.
    "limited": "an exact limit lets no more through in a window than its rate",
    "near": (
        "in a run without faults, a limit exceeds its rate by what others let through in a second"
    ),
    # Of sharded maps.
    "confirmed": (
        "an acknowledged write to a sharded map is not lost while fewer members fail than have it"
    ),
    "found": (
        "an entry of a sharded map is found, or out of reach, by who wrote it, and by all after 5 s"
    ),
    # Of sealing.
    "clean": "while no datagram is corrupted, members drop none",
    "secret": "nothing that users write is readable in a datagram",
    "nonce": "no two datagrams are sealed with the same nonce",
    "sealed": "a datagram that was altered on its way is rejected",
    "replay": "a datagram that somebody repeats changes nothing",
    "expelled": "an expelled member has no valid secret, and is not listed as running",
}
"""Every invariant that is checked: its name, and the sentence for users."""


def invariant_of(name: str) -> Invariant:
    """The invariant of this name."""
    return Invariant(name, WORDS[name])


INVARIANTS = tuple(map(invariant_of, WORDS))
