"""Handles the messages with which members learn about each other.

A member joins in two round trips. `members/reconnect.py` sends a join request with the cluster
secret, and the seed responds with only its own claim. The joiner then repeats the `Join` in the new
session, and the seed adds the joiner and responds with its member `Table`. Later changes arrive as
gossiped `Claims`, or in a table sync that starts with `Buckets`.

These messages also reveal a process with this member's name, or a clone with its identity key.
"""

from coterie.gossip.member import LEFT, MAX_MEMBERS, Address, Claim, Origin, Recipient, is_clone
from coterie.gossip.members.address_discovery import AddressDiscovery
from coterie.gossip.members.reconnect import Reconnect
from coterie.gossip.members.table_sync import TableSync
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.probing.prober import Prober
from coterie.gossip.wire.messages import (
    Buckets,
    Claims,
    DecodedDatagram,
    Join,
    ObservedAddress,
    Table,
    sender_claims,
)

from .auto_naming import CONFLICT_REPORT_DELAY_NS, AutoNamer
from .clone_detection import CloneDetector
from .readiness import ReadinessCheck

MAX_INTRODUCTIONS = MAX_MEMBERS
"""Maximum number of unexpected senders to respond to per gossip interval. A process that has the
secret could use a million names in that time.
"""


class JoinHandler:
    """Applies the claims in join requests, member tables and gossip."""

    def __init__(
        self,
        shared: PeerContext,
        *,
        reconnect: Reconnect,
        table_sync: TableSync,
        address_discovery: AddressDiscovery,
        prober: Prober,
        readiness_check: ReadinessCheck,
        auto_namer: AutoNamer | None,
        clone_detector: CloneDetector,
    ) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(JoinHandler)
        self._outbox = shared.outbox
        self._drops = shared.drops
        self._reconnect = reconnect
        self._table_sync = table_sync
        self._address_discovery = address_discovery
        self._prober = prober
        self._readiness_check = readiness_check
        self._auto_namer = auto_namer
        self._clone_detector = clone_detector
        self._pending_introductions = 0
        """The number of "introduce" timers that are set. It is at most `MAX_INTRODUCTIONS`."""

    def on_join(self, join: Join, origin: Origin, now: int) -> None:
        """Add the sender to the member table, and respond with the table."""
        previous = self._membership.get(origin.name)
        self._membership.apply(join.claim, now)
        # A session datagram cannot be replayed, so it proves that the sender is alive.
        self._membership.rtt.confirmed_at[origin.name] = now
        if previous is not None and _has_moved(join.claim, previous):
            # Both processes may be running, one as a clone. Notify each of the other.
            self._prober.challenge(join.claim, previous, now)
        # Send only one datagram to an address that is not in the claim, so that a `Join` cannot
        # direct a large response at a third party.
        is_advertised = join.claim.is_at(origin.reply_to.address)
        self._table_sync.send_table(origin.reply_to, join.request_id, is_advertised=is_advertised)

    def on_table(self, table: Table, origin: Origin, now: int) -> None:
        """Apply the claims in `table`. If it responds to a join request, continue the join."""
        is_join_response = self._reconnect.is_pending_join(table.request_id)
        self._reconnect.on_join_response(table.request_id, origin.name, now)
        self._drops.update(table.ignored)
        for claim in table.claims:
            self._membership.apply(claim, now, second_hand=claim.name != origin.name)
        if is_join_response:
            responder = self._membership.get(origin.name)
            if responder is not None and responder.epoch == origin.epoch:
                self._clone_detector.on_join_response(responder, now)
            self._reconnect.introduce(origin.reply_to)

    def on_claims(self, message: Claims, _: Origin, now: int) -> None:
        """Apply gossiped claims."""
        self._drops.update(message.ignored)
        for claim in message.claims:
            self._membership.apply(claim, now)

    def on_buckets(self, buckets: Buckets, origin: Origin, _: int) -> None:
        """Respond to a table sync with the claims in the buckets that differ."""
        claim = self._membership.get(origin.name)
        is_advertised = claim is not None and claim.is_at(origin.reply_to.address)
        self._table_sync.send_difference(buckets, origin.reply_to, is_advertised=is_advertised)

    def on_observed_address(self, message: ObservedAddress, origin: Origin, now: int) -> None:
        """Record the address from which the sender has received this member's datagrams."""
        observed = Address(message.host, message.port)
        self._address_discovery.on_observed_address(observed, origin.name, now)

    # Senders that the member table does not list as running.

    def on_unexpected_sender(self, origin: Origin, listed: Claim | None, now: int) -> None:
        """Respond to a sender that is unknown, has restarted, or is considered suspect or failed.

        An unknown or restarted sender gets a join request. An accused sender gets `listed`, the
        current claim about it, so that it can refute the claim.
        """
        has_restarted = listed is not None and listed.epoch < origin.epoch
        interval = self._timing.probe_interval if has_restarted else self._timing.gossip_interval
        if not self._reserve_introduction(origin.name, interval, now):
            return
        if listed is None or has_restarted:
            self._reconnect.send_join(origin.reply_to)
        elif listed.epoch == origin.epoch:
            self._address_discovery.send_member_record(origin.reply_to, listed)

    def on_previous_name(self, sender: Recipient, now: int) -> None:
        """Announce this member's current name to a `sender` that has used a previous name."""
        if self._reserve_introduction(sender.name, self._timing.gossip_interval, now):
            self._reconnect.send_join(sender)

    def _reserve_introduction(self, name: str, interval: int, now: int) -> bool:
        """Reserve the only response to `name` in `interval`, and return whether that succeeded."""
        key = ("introduce", name)
        if key in self._timers or self._membership.me.state is LEFT:
            return False
        if self._pending_introductions >= MAX_INTRODUCTIONS:
            return False
        self._pending_introductions += 1
        self._timers.set(key, now + interval, self._on_introduction_expired)
        return True

    def _on_introduction_expired(self, _: int) -> None:
        self._pending_introductions -= 1

    # Conflicts and clones.

    def detect_unlisted_clone(self, datagram: DecodedDatagram, table: Table, now: int) -> None:
        """Check whether a join response comes from a clone that is not in the member table.

        The member table rejects a clone that runs under a name which this member has given up.
        The table may list a third process under that name.
        """
        listed = self._membership.get(datagram.sender)
        is_listed = listed is not None and listed.epoch == datagram.epoch
        if not is_listed and self._reconnect.is_pending_join(table.request_id):
            claim = next(sender_claims(datagram), None)
            if claim is not None:
                self._clone_detector.on_join_response(claim, now)

    def on_own_name(self, datagram: DecodedDatagram, origin: Origin, now: int) -> None:
        """Handle a datagram whose sender has this member's name.

        The sender is a conflicting member, a clone, or this process itself if its own address is
        among the seeds.
        """
        me = self._membership.me
        source = origin.reply_to.address
        rival = next(sender_claims(datagram), None)
        has_other_key = rival is not None and rival.key != me.key
        is_from_clone = rival is not None and is_clone(rival, me)
        if origin.epoch == me.epoch and not has_other_key and not is_from_clone:
            return
        is_join_response = any(
            isinstance(message, Table) and self._reconnect.is_pending_join(message.request_id)
            for message in datagram.messages
        )
        if is_join_response:
            # Let the other process detect the conflict too.
            self._reconnect.introduce(origin.reply_to)

        if rival is not None and is_from_clone:
            if is_join_response:
                self._clone_detector.on_join_response(rival, now)
            else:
                self._clone_detector.on_clone_reported(rival, now)
        elif rival is not None and has_other_key:
            auto_namer = self._auto_namer
            if auto_namer is not None and auto_namer.on_conflict_confirmed(rival, source, now):
                return
            if rival.epoch < me.epoch:
                self._readiness_check.on_name_conflict(source, now)

        # A clone soon takes a new key, which resolves the conflict without an operator.
        report_delay = CONFLICT_REPORT_DELAY_NS if is_from_clone else 0
        self._membership.conflicts.record_conflict(source, now, report_delay)
        for message in datagram.messages:
            if isinstance(message, Join):
                # This member may be the sender's only seed. Without a response, the sender would
                # retry forever and never learn of the conflict.
                self._outbox.send_table(origin.reply_to, [me], 1, message.request_id)


def _has_moved(claim: Claim, previous: Claim) -> bool:
    """Return whether a member that was believed to be running has restarted at a new address."""
    has_restarted = claim.key == previous.key and claim.epoch > previous.epoch
    return has_restarted and previous.state.running and claim.address != previous.address
