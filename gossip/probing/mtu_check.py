"""Detects paths that deliver small datagrams but lose full-size datagrams.

Probes are small, so a path with a small MTU looks healthy although no data crosses it. A member
that is missing data keeps asking for the data. When a member has been sending more than membership
traffic for a few seconds, a path trial therefore tests the path. An idle cluster runs no trials.

The test request is a join request, which is padded to the full size, and so is its response.
Release 0.3.0 does not pad the response, so only one direction is tested. The control request is a
request to probe this member, which gets either an ack or a nack.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from coterie.gossip.member import Claim, public_key
from coterie.gossip.members.membership import MAX_MEMBERS
from coterie.gossip.members.path_trials import Outcome, PathTrials, Trial
from coterie.gossip.outbox import MIN_MTU_REQUEST_ID
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import MILLISECOND, SECOND
from coterie.gossip.wire.claims import encode_claim
from coterie.gossip.wire.messages import (
    Ack,
    Buckets,
    Claims,
    DecodedDatagram,
    Join,
    Nack,
    ObservedAddress,
    Position,
    Probe,
    ProbeRequest,
    Table,
    encode_join,
)

MIN_ACTIVITY_NS = 3 * SECOND
"""How long a member must have been exchanging data before its path is tested."""

MAX_ACTIVITY_GAP_NS = 90 * SECOND
"""A pause of this length ends a period of activity. It exceeds the longest retry backoff."""

MEMBER_TRIAL_INTERVAL_NS = 60 * SECOND
"""Minimum time between automatic trials with the same member."""

TRIAL_INTERVAL_NS = 5 * SECOND
"""Minimum time between automatic trials with any members."""

ATTEMPT_INTERVAL_NS = 500 * MILLISECOND
"""Time between the attempts of an automatic trial, which must outlast brief congestion."""

FAST_ATTEMPT_INTERVAL_NS = 100 * MILLISECOND
"""Time between the attempts of a trial for which an operator is waiting."""

_MEMBERSHIP_MESSAGES = frozenset(
    {Probe, Ack, Nack, ProbeRequest, Claims, Position, Join, Table, Buckets, ObservedAddress}
)


class MtuCheck:
    """Tests whether full-size datagrams cross the paths to other members, and warns if not."""

    def __init__(self, shared: PeerContext) -> None:
        self._membership = shared.membership
        self._outbox = shared.outbox
        self._warnings = shared.warnings
        self._trials = PathTrials(
            shared, MtuCheck, self._send_attempt, self._on_outcome, MIN_MTU_REQUEST_ID
        )
        self._activity: OrderedDict[str, tuple[int, int]] = OrderedDict()
        """For each active member, the earliest time for a trial and the time of its last datagram.
        The least recently active member is first.
        """
        self._next_trial_at: int | None = None
        self._too_small: dict[str, None] = {}

    def is_testing(self, names: Iterable[str]) -> bool:
        """Return whether a trial is in progress with any of the members called `names`."""
        return any(name in self._trials.running for name in names)

    def failed_members(self) -> list[str]:
        """Return the names of the members whose latest trial showed that the MTU is too small."""
        return sorted(self._too_small)

    def start(self, names: Iterable[str], now: int) -> None:
        """Test the paths to the members called `names` immediately."""
        for name in names:
            self._too_small.pop(name, None)
            self._start_trial(name, FAST_ATTEMPT_INTERVAL_NS, now)

    def inspect(self, datagram: DecodedDatagram, now: int) -> None:
        """Pass the responses in `datagram` to the trial with its sender, or start a trial."""
        sender, messages = datagram.sender, datagram.messages
        trial = self._trials.running.get(sender)
        if trial is not None:
            if any(
                type(each) is Table and each.request_id == trial.request_id for each in messages
            ):
                self._trials.finish(trial, Outcome.WORKING, now)
            elif any(
                isinstance(each, Ack | Nack) and each.sequence == trial.request_id
                for each in messages
            ):
                trial.control_responses += 1
        elif not _MEMBERSHIP_MESSAGES.issuperset(map(type, messages)):
            self._on_activity(sender, now)

    def _on_activity(self, name: str, now: int) -> None:
        activity = self._activity
        while activity and (
            len(activity) >= MAX_MEMBERS
            or now - next(iter(activity.values()))[1] > MAX_ACTIVITY_GAP_NS
        ):
            activity.popitem(last=False)
        due, _ = activity.pop(name, (now + MIN_ACTIVITY_NS, now))
        if now >= due and (self._next_trial_at is None or now >= self._next_trial_at):
            due, self._next_trial_at = now + MEMBER_TRIAL_INTERVAL_NS, now + TRIAL_INTERVAL_NS
            self._start_trial(name, ATTEMPT_INTERVAL_NS, now)
        activity[name] = due, now

    def _start_trial(self, name: str, interval: int, now: int) -> None:
        member = self._membership.get(name)
        if member is not None and self._can_test(member):
            self._trials.start(member, interval, now)

    def _can_test(self, member: Claim) -> bool:
        # A member without a session key would respond to each join request with its whole table.
        is_remote = member.name != self._membership.me.name
        return is_remote and member.state.running and bool(public_key(member.extensions))

    def _send_attempt(self, trial: Trial) -> None:
        member = self._membership.get(trial.member.name) or trial.member
        me = self._membership.me
        self._outbox.send_join(member, encode_join(encode_claim(me), trial.request_id))
        self._outbox.send_message(member, ProbeRequest(trial.request_id, me.name, me.epoch))

    def _on_outcome(self, trial: Trial, outcome: Outcome, now: int) -> None:
        member = trial.member
        self._too_small = {
            name: None
            for name in self._too_small
            if name != member.name and self._membership.get(name) is not None
        }
        if outcome is Outcome.BROKEN:
            self._too_small[member.name] = None
            self._warnings.warn("small mtu", now, member.address, member.name)
