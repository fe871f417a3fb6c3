"""The invariants, the exemptions from them, and the report that collects violations.

This module is an index of the guarantees in `docs/internals`, which explain each promise and each
exception. The string values are part of released formats, so only the constants' names may change.
"""

from collections import Counter
from enum import StrEnum
from typing import NamedTuple, Self


class Rule(StrEnum):
    """A built-in invariant. Its value is the ID that appears in JSON and in saved plans."""

    description: str

    def __new__(cls, value: str, description: str) -> Self:
        """Create a member whose value is the ID alone."""
        rule = str.__new__(cls, value)
        rule._value_ = value
        rule.description = description
        return rule

    # fmt: off
    # The local state of a member.
    CONSISTENT_STATE = "sound", "the internal state of a running member is consistent"
    NO_LIVELOCK = "progress", "a member never keeps waking up at the same instant"
    BOUNDED_MEMORY = "bounded", "every table, queue, transfer and timer list of a member is bounded"
    LOW_IDLE_TRAFFIC = "quiet", "an idle cluster sends few datagrams"
    # Membership and failure detection.
    SELF_IS_ALIVE = "self-alive", "a running member considers itself alive"
    INCARNATION_GROWS = "forward", "a member's incarnation never decreases within an epoch"
    NO_FORGED_INCARNATION = "own-word", "only a member itself raises its epoch and its incarnation"
    CLAIM_PRECEDENCE = "precedence", "a claim about a member is replaced only by a newer claim"
    NO_FORGED_RECORD = "own-record", "only a member itself changes its address or tags, or leaves"
    SIGNED_ACCUSATION = "attributed", "every accusation is signed by its named accuser"
    NO_EARLY_FAILURE = "patient", "a suspect fails only after its timeout, or with enough accusers"
    NO_BLAME_AFTER_PAUSE = "awake", "a process blames no member for acks missed in its own pause"
    NO_EARLY_SUSPICION = "past", "a member is suspected only after a probe of its epoch times out"
    NO_WRONG_FORCED_LEAVE = "dismissed", "a member that is alive cannot be forced to leave"
    TIMELY_LEAVE = "departs", "a graceful leave completes in bounded time"
    FAST_DETECTION = "soon", "a stable cluster learns of a crash within the documented time"
    NO_REVIVAL = "no-return", "a failed or departed member returns only by its own newer claim"
    NO_FALSE_SUSPICION = "accurate", "without faults, no running member is suspected or failed"
    CRASH_DETECTED = "complete", "every member detects a crashed member in bounded time"
    CONVERGENCE = "live", "a majority converges in bounded time once its faults are healed"
    THROUGHPUT = "throughput", "a bulk write converges about as fast as the links allow"
    EVENTS_MATCH_TABLE = "told", "membership events arrive once, and match the member table"
    NO_EARLY_REAPING = "listed", "a failed or departed member stays listed until the reap timeout"
    WAITS_FOR_SEEDS = "met", "members that start together wait for all seeds before they are ready"
    # Replicated data.
    EQUAL_STATE = "equal-state", "members that have seen the same changes are in the same state"
    DISTINCT_DIGESTS = "digest", "members with equal digests have seen the same changes"
    CONTEXT_GROWS = "grows", "the causal context of a running process never shrinks"
    UNIQUE_DOTS = "one-dot", "every change has one dot, and no dot is used for two changes"
    NO_INVENTED_WRITE = "authored", "every value in a store was written by an application"
    NO_LOST_WRITE = "kept", "a received write remains until a causally later change replaces it"
    NO_RESURRECTION = "gone", "a replaced or removed write never reappears"
    EXACT_COUNTER = "exact", "a counter is the sum of the changes seen since its last reset"
    ONE_LANE_OWNER = "one-writer", "a counter lane has one owner, which has seen all its increments"
    LAST_WRITER_WINS = "winner", "a map key or register has the latest undeleted, unexpired value"
    ADD_WINS = "elements", (
        "a set, flag or multi-value register has exactly the writes that no removal has seen"
    )
    RIGHTS_CONSERVED = "rights", "bounded-counter rights reach their heirs, and add up to the value"
    NO_OVERDRAFT = "overdrawn", "the decrements of a bounded counter never exceed its increments"
    ATOMIC_BATCH = "whole", "a ready member shows all changes of a batch, or none"
    READ_YOUR_WRITES = "own-write", "applications read their own writes"
    NO_FALSE_ACK = "held", "a member has every change that its peers count as acknowledged"
    DURABILITY = "durable", "a change that a member has held for a second survives its crash"
    # Broadcasts and queries.
    EVENT_INTEGRITY = "said", "broadcasts and queries arrive unmodified, and only at their targets"
    EVENT_ORDER = "in-order", "the broadcasts of a member arrive in order, each at most once"
    NO_SILENT_GAP = "no-gap", "a broadcast is skipped only if it is reported as lost"
    RESPONSE_INTEGRITY = "answered", "a response arrives once, unmodified, while its query is open"
    QUERY_COMPLETION = "over", "a query completes once all running targets respond, or times out"
    EVENT_LATENCY = "heard", "without faults, a broadcast reaches all members within a second"
    # Presence, services, ownership and leader election.
    NO_STALE_PRESENCE = "present", "a presence entry is visible only while its process is listed"
    NO_STALE_SERVICE = "offered", (
        "a service instance matches its registration, and is removed with its member"
    )
    OWNER_IS_RUNNING = "owned", "the owner of a key is a member that is considered running"
    TERM_CONFIRMED = "agreed", "a member leads only once its running peers have seen its term"
    UNIQUE_TERMS = "one-term", "every term is unique, and later than all terms known to its leader"
    # Rate limits.
    EXACT_LIMIT = "limited", "an exact rate limit admits no more than its rate in any window"
    APPROXIMATE_LIMIT = "near", (
        "in a run without faults, an approximate rate limit exceeds its rate by at most the hits "
        "that other members admitted in the last second"
    )
    # Sharded maps.
    SHARD_DURABILITY = "confirmed", (
        "an acknowledged sharded write survives as long as fewer members fail than it has replicas"
    )
    FRESH_SHARD_READ = "found", (
        "a successful read of a sharded map reflects the reader's own writes, and all writes that "
        "are older than 5 s, and returns no expired entry"
    )
    ATOMIC_INCREMENT = "atomic", (
        "a sharded increment is applied at most once, and is not lost while membership is stable"
    )
    SHARD_ERASURE = "erased", "a member that learns of an erasure keeps no older sharded entry"
    # Encryption.
    NO_DROPS = "clean", "members drop no datagrams unless the network corrupts them"
    NO_PLAINTEXT = "secret", "application data never appears as plaintext in a datagram"
    UNIQUE_NONCES = "nonce", "no two datagrams are encrypted with the same nonce"
    FORGERY_REJECTED = "sealed", "a datagram that was modified in transit is rejected"
    REPLAY_IGNORED = "replay", "a replayed datagram has no effect"
    EXPULSION_ENFORCED = "expelled", "an expelled member holds no valid secret, and stays out"
    # fmt: on


class Exemption(StrEnum):
    """A documented reason to accept a violation. Its value is the name that a sweep prints."""

    exception_ids: list[str]
    """The IDs of the exceptions in `docs/internals/exceptions.md` that allow the violation."""

    def __new__(cls, value: str, exception_ids: str) -> Self:
        """Create a member whose value is the name alone."""
        exemption = str.__new__(cls, value)
        exemption._value_ = value
        exemption.exception_ids = exception_ids.split()
        return exemption

    # Replicated data.
    EARLY_DELETE = "a range sync applied a delete before its member had seen it", "DATA-5"
    HIDDEN_PUT_COLLECTED = "a hidden put was collected together with a tombstone", "DATA-5"
    ENTRY_DAMAGED = "the entry was damaged in memory", "DATA-7"
    FOREIGN_CLUSTER_STATE = "a restore skipped the state of another cluster", "DATA-5"
    SYNC_ATTEMPTS_EXHAUSTED = "new batches arrived during five consecutive range syncs", "DATA-11"
    READY_WITHOUT_DATA = "the member became ready without the announced data", "DATA-10"
    COUNTER_REWRITTEN = "a counter without resets was erased, undeleted or has expired", "DATA-16"
    CHANGE_RACED_WITH_DROP = "a member added to a counter before it heard of its drop", "DATA-59"
    WRITER_FORCED_OUT = "a member that was forced to leave changed a dropped counter", "DATA-16"
    ALL_DIRECTORIES_COPIED = "all directories were copied", "DATA-19"
    NAME_EXPIRED = "the name has expired", "DATA-49 DATA-50"
    # Puts that outlive a tombstone.
    BEYOND_HORIZON = "beyond the horizon", "DATA-21 SHARD-6"
    BEYOND_HORIZON_EVENTS = "beyond horizon_events", "DATA-21"
    WRITER_DISKLESS = "the writer had no disk", "DATA-22"
    PUT_FROM_COPY = "the put came from a copy", "DATA-23"
    WRITER_UNKNOWN = "the writer was unknown", "DATA-25"
    WRITER_FORGOTTEN = "no member remembered the writer", "DATA-25"
    PUT_NOT_ON_DISK = "the put was not on the writer's disk", "DATA-22"
    # Wrong clocks.
    WRONG_LOCAL_TIME = "the time of the reader or a writer was wrong", "DATA-29"
    SHARD_CLOCK_WRONG = "the time of an executor or a replica was wrong", "DATA-29"
    UNNOTICED_SLEEP = "the member did not notice a short sleep", "DATA-28"
    WRITER_CLOCK_BEHIND = "the writer's clock was behind", "DATA-31"
    EXPIRY_NOT_CORRECTED = "the executor could not correct an expiry time", "DATA-31"
    MOST_CLOCKS_WRONG = "most clocks were wrong", "DATA-33"
    HALF_OF_CLOCKS_WRONG = "half of the clocks were wrong", "DATA-33"
    # Bounded counter rights.
    RIGHTS_DUPLICATED = (
        "rights were lost in a crash or given to two processes",
        "DATA-34 DATA-35 DATA-38",
    )
    HEIR_UNAVAILABLE = "the heir of the rights is cut off or not ready", "DATA-40"
    HEIR_RENAMED = "a renamed heir waits for an expected member", "DATA-40"
    HOLDER_FORGOTTEN = "no directory remembers the holder of the rights", "DATA-42"
    LEAVER_WRITES_LOST = "the last writes of a leaving process were lost", "DATA-42"
    HEIR_RECORD_SKIPPED = "a restore in another cluster omitted the record of the heir", "DATA-42"
    LATE_RIGHTS = "rights may have arrived after the horizon", "DATA-42"
    # Expulsions.
    READER_EXPELLED = "the reader was expelled", "MEMBER-13"
    MUTUAL_EXPULSION = "two members expelled each other", "MEMBER-15"
    LIE_ABOUT_EXPELLED = "a member lied about an expelled member that had restarted", "MEMBER-17"
    # Broadcasts, services and rate limits.
    SEND_QUEUE_FULL = "a full send queue may have dropped the event", "COORD-4"
    RENAMED_BEFORE_READY = "the origin was renamed before it was ready", "COORD-5"
    RENAMED_AFTER_EVENT = "the origin or the receiver was renamed after the event", "COORD-5"
    RECEIVER_DISPLACED = "another process took the receiver's name after the event", "COORD-5"
    ELECTION_LOST = "no remaining member has the writes of a successor's election", "COORD-8"
    REGISTRATION_MOVED = "the registration was copied or moved", "COORD-12"
    COUNTS_UNPUBLISHED = "a member had more limiter keys than slots", "COORD-16"
    QUOTA_FORGOTTEN = "all members started from copies during a window", "COORD-27"
    # Sharded maps.
    HANDOFF_IN_PARTITION = "a member handed off its replicas in a partition", "SHARD-3"
    SHARD_PUT_BEYOND_HORIZON = "a sharded put arrived beyond the horizon", "SHARD-6"
    HOLDER_ABSENT_TOO_LONG = "a shard holder was absent for too long", "SHARD-7"
    HOLDER_FORCED_OUT = "a shard holder was forced to leave", "SHARD-7"
    DISKLESS_HOLDER_EXITED = "the port of a shard holder without a disk was unreachable", "SHARD-7"
    HOLDER_DISPLACED = "another member took the name of an absent shard holder", "SHARD-7"
    FORMER_NAME_AWAITED = "shards waited for the former name of a restarted member", "SHARD-11"
    OUTLIVED_EXPIRED_ENTRY = "a concurrent write outlived an entry with a TTL", "SHARD-12"
    ORDERED_BY_WRONG_CLOCKS = "wrong clocks decided between two writes", "SHARD-13"
    READ_IN_SEPARATE_CLUSTER = "the reader never met the cluster", "SHARD-14"
    DELETE_IN_SEPARATE_CLUSTER = "the delete was made in a separate cluster", "SHARD-14"


class Invariant(NamedTuple):
    """A protocol guarantee. `name` is its ID, and `words` is its description."""

    name: str
    words: str


class Violation(NamedTuple):
    """A violation of `invariant` on `node`, `at` nanoseconds into the run."""

    invariant: Invariant
    node: str
    at: int
    detail: str


class Report:
    """Collects violations, and counts how often each invariant and each exemption applied."""

    def __init__(self) -> None:
        self.violations: list[Violation] = []
        """The violations in the order of detection, with at most one per invariant and node."""
        self._reported: set[tuple[Rule, str]] = set()
        self.checks: Counter[str] = Counter()
        self.exemptions: Counter[str] = Counter()

    def __call__(self, rule: Rule, node: str, at: int, detail: str) -> None:
        """Record a violation of `rule`."""
        if (rule, node) not in self._reported:
            self._reported.add((rule, node))
            self.violations.append(Violation(invariant_of(rule), node, at, detail))

    def checked(self, *rules: Rule) -> None:
        """Increment the check count of each of `rules`."""
        for rule in rules:
            self.checks[rule] += 1

    def exempt(self, exemption: Exemption, *, when: bool = True) -> bool:
        """Count a use of `exemption` if `when` is true, and return `when`."""
        if when:
            self.exemptions[exemption] += 1
        return when


class StuckError(Exception):
    """Aborts a run that would never finish because a process makes no progress."""


def invariant_of(name: str) -> Invariant:
    """Return the invariant with the ID `name`."""
    return Invariant(str(name), INVARIANT_DESCRIPTIONS[name])


INVARIANT_DESCRIPTIONS = {rule.value: rule.description for rule in Rule}
INVARIANTS = tuple(map(invariant_of, Rule))
