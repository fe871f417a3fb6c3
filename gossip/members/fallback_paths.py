"""Fallback paths: reaches a member at its source address when its advertised address does not work.

Behind a NAT, the source address of a member's datagrams differs from its advertised address. The
advertised address usually works, but it can be wrong, or a stale connection tracking entry can
direct it to a previous container. Such an entry lasts for as long as it carries traffic.

When a probe of such a member times out, a path trial sends join requests to both addresses. If only
the source address responds, all datagrams for the member go there. The member is notified, so that
it can correct its address or warn its operator. The trial is repeated with exponential backoff, and
the pauses eventually let a stale entry expire.

The trial tests the advertised address, and uses the source address as its control. The response to
either request is a `Table` message with the request's ID. `PathTrials` calls `_send_attempt` on a
timer, and `_on_outcome` at the end. The outcome is `WORKING` once a test is answered, `BROKEN` if
most controls but no tests are answered, and otherwise `UNKNOWN`.
"""

from functools import partial
from typing import NamedTuple

from coterie.gossip.effects import DirectTransmit
from coterie.gossip.member import ALIVE, Address, Claim, Recipient, public_key
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.claims import encode_claim
from coterie.gossip.wire.messages import (
    NO_PROBE_SEQUENCE,
    DecodedDatagram,
    Nack,
    Table,
    encode_claims,
    encode_join,
    encode_observed_address,
)

from .path_trials import Outcome, PathTrials, Trial

MAX_TRIALS = 8
"""Maximum number of concurrent trials."""

MIN_RECHECK_INTERVAL_NS = 10 * SECOND
"""Time until an advertised address is tested again. The time doubles while the address fails."""

MAX_RECHECK_INTERVAL_NS = 300 * SECOND
"""Maximum time between tests of a broken address. Linux expires an idle UDP flow within 180 s."""


class FallbackPath(NamedTuple):
    """A verified source address that replaces the advertised address of `member`."""

    member: Claim
    address: Address
    recheck_interval: int


def _control_id(trial: Trial) -> int:
    """Return the ID of the requests to the source address, which show that the member is up."""
    return trial.request_id + 1


class FallbackPaths:
    """Tests the advertised addresses of unresponsive members, and maintains fallback paths.

    Args:
        paths: The routing table to update. It maps an advertised address to its replacement.
    """

    def __init__(self, shared: PeerContext, paths: dict[Address, Address]) -> None:
        self._membership = shared.membership
        self._timers = shared.timers.scope(FallbackPaths)
        self._outbox = shared.outbox
        self.paths = paths
        self._trials = PathTrials(shared, FallbackPaths, self._send_attempt, self._on_outcome)
        self.trials = self._trials.running
        """The trials in progress, by member name."""
        self.sources: dict[str, tuple[Claim, Address]] = {}
        """The claim and the source address of each member that sends from another address."""
        self._candidates: dict[str, Address] = {}
        """The source address that each trial in progress verifies."""
        self.unresponsive: dict[str, None] = {}
        """The members that need a trial."""
        self._fallbacks: dict[str, FallbackPath] = {}
        self._table_version = 0

    def on_source(self, member: Claim, source: Address) -> None:
        """Record that a datagram of `member` came from `source`, not its advertised address."""
        # A trial needs encrypted responses, and so the member's X25519 key.
        if public_key(member.extensions):
            self.sources[member.name] = member, source
            if member.state is not ALIVE:
                self.on_unresponsive(member)

    def on_advertised_source(self, member: Claim) -> None:
        """Record that a datagram of `member` came from its advertised address."""
        self.sources.pop(member.name, None)
        self._remove(member.name)

    def on_unresponsive(self, member: Claim) -> None:
        """Request a trial with `member`, which has missed a probe, if it has a source address."""
        if member.name in self.sources:
            self.unresponsive[member.name] = None

    def inspect(self, datagram: DecodedDatagram, now: int) -> None:
        """Pass the join responses in `datagram` to the trial with its sender."""
        trial = self.trials.get(datagram.sender)
        if trial is None:
            return
        request_ids = [msg.request_id for msg in datagram.messages if type(msg) is Table]
        if trial.request_id in request_ids:
            self._trials.finish(trial, Outcome.WORKING, now)
        elif _control_id(trial) in request_ids:
            trial.control_responses += 1

    def start_trials(self, now: int) -> None:
        """Start the trials that `on_unresponsive` has requested."""
        names = self.unresponsive
        self.unresponsive = {}
        for name in names:
            if ("verified", name) not in self._timers:
                self._start_trial(name, now)

    def remove_outdated(self) -> None:
        """Forget the addresses of members that have stopped, restarted or moved."""
        if self._table_version == self._membership.version:
            return
        self._table_version = self._membership.version
        for name, (member, _) in list(self.sources.items()):
            if not self._is_current(member):
                del self.sources[name]
        for name, fallback in list(self._fallbacks.items()):
            if not self._is_current(fallback.member):
                self._remove(name)

    def _is_current(self, member: Claim) -> bool:
        listed = self._membership.get(member.name)
        return (
            listed is not None
            and listed.state.running
            and (listed.epoch, listed.address) == (member.epoch, member.address)
        )

    def _start_trial(self, name: str, now: int) -> None:
        self.remove_outdated()
        if name in self.sources and name not in self.trials and len(self.trials) < MAX_TRIALS:
            member, source = self.sources[name]
            self._candidates[name] = source
            self._trials.start(member, self._membership.rtt.probe_timeout(name), now)

    def _send_attempt(self, trial: Trial) -> None:
        member = trial.member
        self._send_join(member.name, member.address, trial.request_id)
        # Most trials end with the first test request, so the first attempt omits the control.
        if trial.attempts:
            self._send_join(member.name, self._candidates[member.name], _control_id(trial))

    def _send_join(self, name: str, address: Address, request_id: int) -> None:
        join = encode_join(encode_claim(self._membership.me), request_id)
        datagram = self._outbox.send_join(Recipient(address, name), join)
        # Replace the effect that the outbox has just appended, so that `paths` cannot redirect it.
        self._outbox.effects[-1] = DirectTransmit(datagram, address)

    def _on_outcome(self, trial: Trial, outcome: Outcome, now: int) -> None:
        member = trial.member
        name = trial.member.name
        source = self._candidates.pop(name)
        if outcome is Outcome.BROKEN and self._is_current(member):
            self._add(member, source, now)
        elif outcome is Outcome.WORKING:
            self._remove(name)
            # While this timer runs, `start_trials` starts no further trial with the member.
            self._timers.set(("verified", name), now + MIN_RECHECK_INTERVAL_NS, lambda _: None)
        elif not trial.control_responses:
            # Neither address has responded, so the source address is of no use either.
            self._remove(name)
            _, latest_source = self.sources.get(name, (None, None))
            if latest_source == source:
                del self.sources[name]

    def _add(self, member: Claim, source: Address, now: int) -> None:
        """Send all datagrams for `member` to `source`, and notify the member."""
        previous = self._fallbacks.get(member.name)
        self._remove(member.name)
        interval = MIN_RECHECK_INTERVAL_NS
        if previous is not None:
            interval = min(2 * previous.recheck_interval, MAX_RECHECK_INTERVAL_NS)
        self._fallbacks[member.name] = FallbackPath(member, source, interval)
        self.paths[member.address] = source
        self._schedule_recheck(member.name, now)
        # A nack without a sequence number states that the address in the claim failed a trial.
        listed = self._membership.get(member.name) or member
        self._outbox.send_message(
            listed,
            Nack(NO_PROBE_SEQUENCE, 0, b""),
            encode_claims([encode_claim(listed)]),
            encode_observed_address(source),
        )

    def _schedule_recheck(self, name: str, now: int) -> None:
        due = now + self._fallbacks[name].recheck_interval
        self._timers.set(("recheck", name), due, partial(self._recheck, name))

    def _recheck(self, name: str, now: int) -> None:
        self._schedule_recheck(name, now)
        self._start_trial(name, now)

    def _remove(self, name: str) -> None:
        fallback = self._fallbacks.pop(name, None)
        if fallback is not None:
            self._timers.stop(("recheck", name))
            if self.paths.get(fallback.member.address) == fallback.address:
                del self.paths[fallback.member.address]
