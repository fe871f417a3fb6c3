"""A member of the cluster as one state machine: datagrams in, effects out.

The peer has no socket, clock, file or randomness of its own: the driver hands all of that in. Each
message goes to the protocol machine that handles it (`dispatch.py`), and the messages of the
machines are packed into sealed datagrams (`outbox.py`), with claims and events beside them. The
driver's part is in `gossip/__init__.py`.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from random import Random
from typing import Any, TypeVar

from coterie.crdt import CausalContext, HybridClock, NamedValues, Replicated, Store
from coterie.crdt.store import INTERNAL

from .auto_naming import TELL_AFTER, SpareNames
from .clone_detection import Copies
from .cluster_clock import CommonClock
from .coordinates import Coordinate, Vivaldi
from .coordination.elections import Elections
from .coordination.invalidations import Invalidations
from .coordination.ownership import Ownership
from .coordination.presence import Presences
from .coordination.quota_borrowing import Shares
from .coordination.quota_grants import Quotas
from .coordination.rate_counters import Counts
from .coordination.services import Services
from .decrypt_failures import Source
from .dispatch import Dispatcher
from .effects import (
    Effect,
    MemberEvent,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberRecovered,
    MemberUpdated,
    Persist,
    QueryId,
    QuorumView,
    Readiness,
)
from .encryption.key_rotation import KeyRotation
from .encryption.keyring_sync import Keys
from .encryption.secure_channel import Channel
from .hooks import Listener, Machine, Work
from .identity import Identity, member_id
from .identity_changes import IdentityChanges
from .inbox import Inbox
from .internal_maps import InternalMaps
from .leave import Leave
from .member import (
    DURABLE,
    REPLICA_BYTES,
    Address,
    Claim,
    Member,
    Recipient,
    State,
    at_also,
    has_disk,
    in_pairs,
    is_name,
    replica_name,
)
from .members.address_discovery import AddressFrom, Roaming
from .members.anti_entropy import AntiEntropy
from .members.dissemination import Dissemination
from .members.membership import Membership
from .members.quorum import Expected, Quorum
from .members.reconnect import CommonPorts, Reconnect
from .members.suspicion import Case
from .members.tag_sync import TagSync, encoded
from .messaging.api import Messaging
from .operator_warnings import Troubles
from .outbox import Outbox
from .peer_context import Shared
from .persistence import Persistence
from .probing.coordinate_client import CoordinateClient
from .probing.port_unreachable import Refusals
from .probing.prober import Prober
from .random_streams import RandomStreams
from .readiness import Admissions
from .replication.absences import Absences
from .replication.counter_rights import Rights
from .replication.expiry import Endings
from .replication.lanes import Lanes
from .replication.push_pull import Replication
from .replication.restore import WholeState
from .replication.rights_recovery import RightsRecovery
from .replication.succession import Succession
from .sharding.coordinator import Requests
from .sharding.placement import Placement
from .sharding.rebalancing import Shards
from .statistics import Histogram, Statistics
from .timers import Timers
from .timing import SECOND, Timing
from .wire.query_filter import Where
from .wire.version_1 import Version1

T = TypeVar("T", bound=Replicated)

HANDOVER_MIN = 3 * SECOND // 2
"""The least time for which a member that leaves hands its shards over."""


class Peer(NamedValues):
    """One member. See the package's docstring for how to drive it."""

    def __init__(
        self,
        *,
        name: str,
        address: Address,
        secret: bytes,
        wall: Callable[[], int],
        random: Random,
        entropy: Callable[[int], bytes],
        timing: Timing | None = None,
        tags: Mapping[str, str] | None = None,
        recovered: Mapping[bytes, bytes] | None = None,
        shares_directory: bool = False,
        key_seed: bytes | None = None,
        expected: Expected = None,
        former_secret: bytes | None = None,
        address_from: AddressFrom = AddressFrom.SOCKET,
        second_address: Address | None = None,
        one_family: bool = False,
        spare_names: bool = False,
        common_ports: CommonPorts | None = None,
        uptime: Callable[[], int] | None = None,
        machine: str = "",
    ) -> None:
        """`address_from` says how `address` is known, and so whether others may correct it. Others
        also reach this member at a `second_address` of the other family; with `one_family`, it
        sends to that of `address` alone.

        With `spare_names`, `name` is only that of its machine: a member with a data directory keeps
        the name that it had there, and where another member has its name, it takes `name`,
        `name-2`, `name-3`, and so on. Otherwise `machine` may be the name of its machine: it is for
        a copy of a member that was given the same name.

        `recovered` holds the records that an earlier run persisted; None turns persistence off.
        With `shares_directory`, they are from one of several directories that the processes of a
        machine take as they come, whatever their names are.

        `expected` are the members of which a majority is counted; None: all that are listed.

        With `common_ports`, an address to join at the usual port is called at the own one as well:
        another cluster may have the usual port there.

        `former_secret` is the secret as version 1 of the protocol uses it: with it, members of that
        version are told that they cannot meet this one.

        `key_seed` are 32 secret bytes that make this member's key where no earlier run persisted
        one. A process with the same bytes and name is a later run of the same member.

        `uptime` gives the time (ns) by a clock that nobody sets, and that goes on while the machine
        sleeps: without it, entries with a time to live follow each step of the wall clock.

        `wall` gives the wall clock (ns), `entropy` bytes for nonces and ids, `random` everything
        else. `ValueError` for a name or tags that cannot be carried, `crdt.CrdtError` for malformed
        records.
        """
        if not is_name(name):
            raise ValueError(
                f"{name!r} cannot name a member: 1 to 64 printable bytes, no spaces at its ends"
            )
        self.phase = "new"
        self.on_write: Callable[[], None] | None = None
        self._timing = timing or Timing.lan()
        self._timers = Timers()
        self._drops: Counter[str] = Counter()
        """Datagrams and messages that were ignored, by reason."""
        self._persistence = Persistence(recovered)
        self._unsaved: list[Callable[[int], None]] = []
        """What is to be done when all records until now are on the disk."""
        self._saving: deque[list[Callable[[int], None]]] = deque()

        # Each component receives the earlier components that it calls. It reaches later ones
        # through the hooks in `_Exchange`.
        me, identity = self._create_identity(
            name=name,
            address=address,
            second_address=second_address,
            tags=tags,
            secret=secret,
            key_seed=key_seed,
            wall=wall,
            entropy=entropy,
            spare_names=spare_names,
        )
        self._init_store(me, wall, uptime)
        self._init_context(me, identity, random, spare_names=spare_names)
        self._version_1: Version1 | None = None
        if former_secret is not None:
            self._version_1 = Version1(name, me.epoch, former_secret, entropy)
        self._init_membership(expected, common_ports, address_from, one_family=one_family)
        self._init_replication()
        self._init_coordination(expected, uptime)
        self._init_sharding()
        self._init_failure_detection()
        self._init_join_and_leave(spare_names=spare_names)
        self._spare_names = SpareNames(self._shared, name, self._reconnect) if spare_names else None
        self._copies = Copies(self._shared, self._reconnect, self._on_clone_detected)
        self._init_inbox()
        self._init_recovery(name, machine, entropy, shares_directory=shares_directory)
        self._steps: tuple[tuple[Machine, Callable[[int], None]], ...] = (
            ("presence", self.presences.settle),
            ("elections", self.elections.settle),
            ("counts", self.counts.settle),
            ("services", self.services.settle),
            ("news", self._dissemination.schedule),
            ("tags", self._tags.fetch),
            ("absences", self._absences.settle),
            ("lanes", self._lanes.settle),
            ("rights", self._rights.settle),
            ("admission", self._admissions.settle),
            ("quorum", self._quorum.look),
            ("shards", self.shards.settle),
        )
        """What machines do at the end of a call, if they are in `_work`, in this order."""

    # Construction.

    def _create_identity(
        self,
        *,
        name: str,
        address: Address,
        second_address: Address | None,
        tags: Mapping[str, str] | None,
        secret: bytes,
        key_seed: bytes | None,
        wall: Callable[[], int],
        entropy: Callable[[int], bytes],
        spare_names: bool,
    ) -> tuple[Claim, Identity]:
        """Load or generate this member's keys, and return its first claim and its signing key."""
        identity = Identity(self._persistence.identity(entropy, key_seed))
        former = self._persistence.former_name() if spare_names else ""
        epoch = self._persistence.next_epoch(wall(), entropy)
        if spare_names:  # of two that start in one tick of a clock, one is the later one
            epoch += int.from_bytes(entropy(2), "big")
        self._channel = Channel(secret, entropy, wall, self._persistence.keyring())
        me = Claim(
            state=State.ALIVE,
            name=former or name,
            key=identity.key,
            address=address,
            epoch=epoch,
            incarnation=0,
            tags=encoded(tags or {}),
            more=entropy(REPLICA_BYTES)
            + (DURABLE if self._persistence.durable else b"")
            + (b"" if second_address is None else at_also(second_address))
            + in_pairs(self._channel.pairs.public),
        )
        return me, identity

    def _init_store(
        self, me: Claim, wall: Callable[[], int], uptime: Callable[[], int] | None
    ) -> None:
        self.store = store = Store(replica_name(me.more), HybridClock(wall))
        store.on_write = self._written
        store.door = None  # whoever drives this peer lets in one step at a time
        self._persistence.begin_replica(store.replica, me.name)
        self._persistence.load_into(store)
        self._clock = store.clock.common = CommonClock(
            store.clock.wall,
            uptime,
            lambda: store.context.last(store.replica) + 1,
            self._count_expected,
        )
        self._endings = Endings(self._timers, store, self._clock)

    def _init_context(
        self, me: Claim, identity: Identity, random: Random, *, spare_names: bool
    ) -> None:
        """Create the member table, the outbox and the other dependencies of all components."""
        timing, timers = self._timing, self._timers
        streams = RandomStreams(random)
        self._work: Work = set()
        listener = _Exchange(self)
        self._membership = Membership(
            me,
            identity,
            timing,
            timers,
            listener,
            self._work,
            Vivaldi(streams.stream("vivaldi")),
            patience=TELL_AFTER if spare_names else 0,
        )
        recalled = [failure.claim for failure in self._persistence.failures()]
        recalled += self._persistence.known_claims()
        self._membership.recalled = {claim.name: claim for claim in recalled}
        self._membership.recalled.pop(me.name, None)
        first = streams.stream("chunks").getrandbits(32)
        self._outbox = Outbox(self._channel, self._membership, timing, timers, first)
        self._chunks = self._outbox.chunks
        self._troubles = Troubles(self._outbox)
        self._shared = Shared(
            self._membership,
            timing,
            timers,
            streams,
            self._outbox,
            self._troubles,
            listener,
            self._work,
        )

    def _init_membership(
        self,
        expected: Expected,
        common_ports: CommonPorts | None,
        address_from: AddressFrom,
        *,
        one_family: bool,
    ) -> None:
        shared = self._shared
        self.keys = Keys(shared, self._channel, self._persistence.keep_keyring)
        self._key_rotation = KeyRotation(shared, self._channel)
        self._reconnect = Reconnect(shared, self._version_1, common_ports)
        self._anti_entropy = AntiEntropy(shared)
        self._dissemination = Dissemination(shared)
        self._messaging = Messaging(shared)
        self._broadcasts, self._calls = self._messaging.broadcasts, self._messaging.calls
        self._roaming = Roaming(shared, self._reconnect, address_from, one_family=one_family)
        self._tags = TagSync(shared)
        self._coordinates = CoordinateClient(self._membership)
        self._quorum = Quorum(
            shared,
            self._reconnect,
            expected=expected,
            remembered=self._persistence.known_names(),
            gone=self._persistence.forget,
        )

    def _init_replication(self) -> None:
        shared, store = self._shared, self.store
        self._maps = maps = InternalMaps(store)
        self._absences = Absences(shared, maps, self._clock, self._persistence)
        self._replication = Replication(
            shared, store, self._reconnect, self._quorum.known_names, self._absences, self._endings
        )
        self._succession = Succession(
            shared, self._calls, self._has_to_pass_on, self._is_inheriting
        )
        self._lanes = Lanes(
            shared,
            store,
            maps,
            self._calls,
            flush=self._replication.flush,
            when_saved=self._when_saved,
        )
        self._rights = Rights(shared, store, maps)
        store.replica_of = self._rights.replica_of

    def _init_coordination(self, expected: Expected, uptime: Callable[[], int] | None) -> None:
        shared, store, maps = self._shared, self.store, self._maps
        self.ownership = Ownership(self._membership)
        self.presences = Presences(shared, store, maps)
        self.elections = Elections(
            shared,
            store,
            maps,
            self.presences,
            self.ownership,
            self._quorum,
            seen=self._replication.seen_by,
            solicit=self._replication.solicit,
        )
        self.counts = Counts(shared, store, maps)
        self.quotas = Quotas(shared, store, expected, uptime)
        self.shares = Shares(shared, store, self.quotas)
        self.services = Services(shared, store, maps, keep=self._persistence.keep_failure)

    def _init_sharding(self) -> None:
        shared, store, maps = self._shared, self.store, self._maps
        placement = Placement(shared, maps, lambda: self._quorum.view.missing)
        self.shards = Shards(
            shared,
            placement,
            self._calls,
            store.replica,
            store.clock,
            save=self._persistence.keep_shard,
            drops=self._drops,
        )
        self.shards.load(self._persistence.take_shards())
        self.sharded = Requests(shared, self.shards, self._calls, store, self._when_saved)

    def _init_failure_detection(self) -> None:
        shared = self._shared
        self._refusals = Refusals(self._drops)
        self._prober = Prober(
            shared,
            self._refusals,
            data=self._replication.hash,
            measured=self._coordinates.measured,
            repeat=self._roaming.repeat,
            ask=self._ask_for_clock,
        )

    def _init_join_and_leave(self, *, spare_names: bool) -> None:
        shared, store = self._shared, self.store
        self._admissions = Admissions(
            shared,
            store=store,
            replication=self._replication,
            reconnect=self._reconnect,
            lanes=self._lanes,
            yields=spare_names,
        )
        self._leave = Leave(
            shared,
            store=store,
            replication=self._replication,
            reconnect=self._reconnect,
            prober=self._prober,
            broadcasts=self._broadcasts,
            succession=self._succession,
            pass_on=self._pass_on,
        )

    def _init_inbox(self) -> None:
        shared = self._shared
        self._dispatcher = Dispatcher(
            shared,
            replication=self._replication,
            anti_entropy=self._anti_entropy,
            reconnect=self._reconnect,
            roaming=self._roaming,
            coordinates=self._coordinates,
            tags=self._tags,
            prober=self._prober,
            leave=self._leave,
            admissions=self._admissions,
            quotas=self.quotas,
            shares=self.shares,
            spare_names=self._spare_names,
            copies=self._copies,
            users=self._messaging.on_message,
            latest=self._broadcasts.riding,
            drops=self._drops,
            clock=self._clock,
            keys=self.keys,
        )
        self._inbox = Inbox(
            shared,
            channel=self._channel,
            keys=self.keys,
            dispatcher=self._dispatcher,
            reconnect=self._reconnect,
            roaming=self._roaming,
            admissions=self._admissions,
            version_1=self._version_1,
            drops=self._drops,
        )

    def _init_recovery(
        self, name: str, machine: str, entropy: Callable[[int], bytes], *, shares_directory: bool
    ) -> None:
        self._rights_recovery = RightsRecovery(
            self._shared,
            persistence=self._persistence,
            rights=self._rights,
            stability=self._replication.stability,
            quorum=self._quorum,
            copies=self._copies,
            shares_directory=shares_directory,
        )
        self._identity_changes = IdentityChanges(
            self._shared,
            name=name,
            hostname=machine if is_name(machine) else name,
            entropy=entropy,
            is_ready=lambda: self.readiness.ready,
            persistence=self._persistence,
            inbox=self._inbox,
            reconnect=self._reconnect,
            quorum=self._quorum,
            admissions=self._admissions,
            broadcasts=self._broadcasts,
            rights=self._rights,
            services=self.services,
        )

    def _on_clone_detected(self, original: Claim, now: int) -> None:
        self._identity_changes.reset_identity(original, now)

    def invalidations(self, group: str, changed: Callable[[bytes | None], None]) -> Invalidations:
        """What is out of date in the caches of a group; `changed` is told of what may be."""
        return Invalidations(self.store, self._maps, group, changed)

    # Driving.

    def start(self, now: int, join: Sequence[Address] = (), *, alone: bool | None = None) -> None:
        """Begin to run, and to call these addresses until a member answers. `alone` is False where
        addresses are still to come: then this member waits for others before it is ready. It is
        True where no other member runs at this host: then it does not wait for those that were
        there.
        """
        assert self.phase == "new", "a peer is started once"
        self.phase = "running"
        self._prober.start(now)
        self._reconnect.start(now)
        recipients = [*map(Recipient, join), *self._persistence.known_members()]
        self._reconnect.join(recipients, now)
        if alone:
            self._reconnect.expect_none_at(self._membership.me.address.host, but=join)
        self._absences.start()
        self.presences.refresh()  # this also reads the lane records, which readiness depends on
        self._admissions.start(now, is_open=alone is False)
        self._work.add("quorum")
        if self._membership.recalled:
            until = now + self._timing.reap_after
            self._timers.set("recalled", until, lambda _: self._forget_recalled())
        self.services.start(now, self._persistence.failures())
        self._key_rotation.start(now)
        if self.keys.are_outdated:
            self._troubles.tell("outdated", now)
        if self._channel.ring.closed:
            self._troubles.tell("closed", now)
        if self._persistence.keyring() is not None:
            self._persistence.keep_keyring(self._channel.saved())
        self._replication.stability.start(now)
        self._replication.name_endings.look(now)
        self._settle(now)

    def join(
        self,
        addresses: Sequence[Address],
        now: int,
        gone: Sequence[Address] = (),
        *,
        is_open: bool = False,
    ) -> None:
        """Call further addresses until a member answers, and stop calling those that are `gone`.
        `is_open` says whether there are still some to come.
        """
        self._reconnect.join(map(Recipient, addresses), now, gone)
        self._admissions.on_addresses(now, is_open=is_open)
        self._work.add("quorum")
        self._settle(now)

    def silent(self, addresses: Sequence[Address]) -> list[Address]:
        """Those of these addresses at which no member has answered that runs."""
        return self._reconnect.silent(addresses)

    def call_again(self, addresses: Sequence[Address], now: int) -> None:
        """Call these addresses at once, which `join` has called."""
        for address in addresses:
            self._reconnect.call(Recipient(address, ""))
        self._settle(now)

    def hold(self, host: str) -> None:
        """This member has the own port of a host (`common_ports`), so nobody else is to be met
        there.
        """
        self._reconnect.hold(host)

    def receive(
        self,
        datagram: bytes,
        source: Address,
        now: int,
        *,
        aside: bool = False,
        elsewhere: bool = False,
    ) -> None:
        """Handle a datagram. This does not raise, whatever its bytes are. It came `aside` if it
        arrived at another port than ours, from which a `CallAgain` was sent; and from `elsewhere`
        if that port is also called by other clusters, which mean somebody else.
        """
        if self.phase in ("new", "left"):
            return
        self._inbox.receive(datagram, source, now, aside, elsewhere)
        self._settle(now)

    def refused(self, quoted: bytes, now: int) -> None:
        """A host answered that no process takes this datagram of ours; `quoted` may be cut off."""
        if self.phase not in ("new", "left"):
            probe = self._refusals.refused(quoted)
            if probe is not None:
                self._prober.refused(probe, now)
            self._settle(now)

    def ended(self, replica: str, now: int) -> None:
        """The system of this machine says that another process there has ended: the one whose peer
        had this `store.replica`.
        """
        if self.phase not in ("new", "left"):
            self._prober.ended(replica, now)
            self._settle(now)

    def wake(self, now: int) -> None:
        """Do what is due by `now`."""
        if self.phase in ("new", "left"):
            return
        if self._timers.next is not None:
            self._membership.health.woken(self._timers.next, now)
        for action in self._timers.due(now):
            action(now)
        self._settle(now)

    def prepare(self) -> bool:
        """Sort or hash some of much new data, before the first read or the first question of
        another member does that at once; whether there was any.
        """
        store = self.store
        return store.order.advance() or (bool(self._membership.others()) and store.hashes.advance())

    @property
    def next_wake(self) -> int | None:
        """When to call `wake`; 0 means at once, None never."""
        if self.phase in ("new", "left"):
            return None
        return 0 if self.store.unsent else self._timers.next

    def is_due(self, now: int) -> bool:
        """Whether this member would judge others, or do anything else for which it had a timer."""
        return self._timers.next is not None and self._timers.next <= now

    def effects(self) -> list[Effect]:
        """Take the effects that the driver has to perform, in order."""
        effects, self._outbox.effects = self._outbox.effects, []
        if self._roaming.paths or self._membership.has_seconds:
            return self._roaming.directed(effects)
        return effects

    def change_secret(self, secret: bytes) -> None:
        """Talk under another secret from now on, and only to members that have it. So all have to
        change theirs within the time that a member may be silent.
        """
        self._channel.change_secret(secret)
        self.keys.secret = secret
        self._persistence.keep_keyring(self._channel.saved())

    def leave(self, now: int, *, handover: int = 0) -> None:
        """Announce that this member leaves. The phase is "left" once enough others have answered,
        or after a time-out. It waits up to `handover` nanoseconds until another member holds all
        of its data.
        """
        if self.phase != "running":
            return
        self.phase = "leaving"
        self.elections.leave()
        self.services.leave()
        self._maps.leaves = True
        self._succession.is_leaving = True
        self._lanes.stop_acquiring(now)
        self._endings.correct_writes(now)
        self._replication.name_endings.correct_writes()
        until = now + handover
        self.shards.leave(
            now,
            max(until, now + HANDOVER_MIN),
            lambda now: self._leave.begin(now, max(0, until - now)),
        )
        self._settle(now)

    def _has_to_pass_on(self) -> bool:
        """Return whether this member needs a successor when it leaves."""
        return self._lanes.has_any or self._rights.has_counters()

    def _is_inheriting(self) -> bool:
        return self._lanes.is_busy

    def _pass_on(self, now: int) -> bool:
        """Make the last writes of a leaving member. Return whether it recorded its handoff."""
        successor = self._succession.successor
        self._lanes.pass_on(successor, self._absences.recent_directories())
        if self._rights.pass_on(successor, self._succession.unresponsive()):
            self._persistence.forget_own_replica()
        needs_record = self._persistence.durable and not self._replication.is_held_by_all(now)
        if needs_record:
            self._absences.record_handoff()
        return needs_record

    @property
    def awaits_lane(self) -> bool:
        """Whether this member may soon inherit a counter lane that it knows of.

        An increment before that is exact, but adds a part to its counter.
        """
        is_starting = self.phase == "running" and not self._shared.readiness.ready
        return is_starting and self._lanes.are_in_use

    def awaited(self) -> list[str]:
        """Return the names of the absent members for which tombstones are kept."""
        return self._absences.awaited()

    def whole_state(self) -> WholeState:
        """To join a whole state that comes from a backup."""
        return WholeState(self.store, self._replication.comparisons)

    def verify(self, name: str, now: int) -> bool:
        """Begin to compare all data with a member that has seen the same changes, and take over
        what only that one has. False where a comparison is under way, or the member does not run.
        """
        other, comparisons = self._membership.get(name), self._replication.comparisons
        if comparisons.busy or other is None or not other.state.running:
            return False
        self.store.hashes.hash_anew()
        comparisons.repair(other, now)
        self._settle(now)
        return comparisons.busy

    @property
    def is_comparing(self) -> bool:
        """Whether a comparison of all data is under way."""
        return self._replication.comparisons.busy

    @property
    def takes_rights(self) -> bool:
        """Whether rights of bounded counters that earlier boots had are still to be taken."""
        return self._rights_recovery.is_pending

    def drop(self, name: str) -> None:
        """Remove everything under a name, and the time at which it ends; `KeyError` when there is
        nothing.
        """
        if name.startswith(INTERNAL):
            raise KeyError(name)
        self.store.drop(name)
        self._replication.name_endings.forget(name)

    def expire(self, name: str, after: int | None, now: int) -> None:
        """Drop everything under a name after so many nanoseconds; None takes that back. `KeyError`
        when there is nothing.
        """
        self._replication.name_endings.set(name, after)
        self._replication.name_endings.look(now)
        self._settle(now)

    def force_leave(self, name: str, now: int, *, told: bool = False) -> bool:
        """Make a suspected or failed member leave, for all members; it refutes that if it runs.
        Also stops expecting a member that is not listed any more. This member takes the rights of
        that one, unless another one was `told` to. A name that no member knows counts as well while
        there are rights that are nobody's. False for any other.
        """
        if self.phase != "running":
            return False
        gone = self._membership.get(name)
        known = self._membership.force_leave(name, now)
        if known and gone is not None:
            self._rights.take_from(gone)
        if self._membership.get(name) is None:
            known = self._quorum.expects(name)
            if known:
                self._quorum.forget(name)
                self._persistence.forget(name)
        departed = gone is None or (gone.state is State.LEFT and name != self.name)
        if departed and not told and not self._quorum.view.missing:
            known = known or self._rights.are_left()
            if known:
                self._rights.take_unlisted()
        self._settle(now)
        return known

    def give_rights(self, now: int) -> None:
        """Give another member the rights of this one, which is about to leave."""
        self._rights.give()
        self._settle(now)

    def take_rights(self, now: int) -> None:
        """Take the rights of bounded counters that no listed member has, as after a restore into a
        new cluster. They can be used twice if the process that had them goes on elsewhere.
        """
        self._rights.take_unlisted()
        self._settle(now)

    # Reading: nothing here changes anything.

    @property
    def name(self) -> str:
        """This member's name."""
        return self._membership.me.name

    @property
    def id(self) -> str:
        """This member's id, hex."""
        return member_id(self._membership.me.key).hex()

    @property
    def address(self) -> Address:
        """The address at which other members reach this one."""
        return self._membership.me.address

    @property
    def tags(self) -> dict[str, str]:
        """A copy of this member's tags, as they were set last."""
        return self._tags.current

    def members(self) -> tuple[Member, ...]:
        """All known members by name, this one included."""
        return self._membership.members()

    def left_with_data(self) -> list[str]:
        """Return the listed or remembered members that left and may keep data in a directory."""
        claims = (*self._membership.claims(), *self._membership.recalled.values())
        return [c.name for c in claims if c.state is State.LEFT and has_disk(c.more)]

    def count_others(self) -> tuple[int, int]:
        """The number of other members that are known, and of those that did not leave."""
        return len(self._membership.claims()) - 1, self._membership.not_left()

    def running(self) -> list[str]:
        """The names of the other members that are taken to run."""
        return [claim.name for claim in self._membership.others()]

    def count_states(self) -> Counter[str]:
        """The number of known members in each state, this one and absent ones included."""
        states = Counter(claim.state.name.lower() for claim in self._membership.claims())
        return states + Counter(failed=len(self.absent()))

    def absent(self) -> tuple[Member, ...]:
        """The members that an earlier run knew and that do not answer, if they are expected back or
        their services are listed: to users they have failed, though they are not in the table.
        """
        if not self.readiness.ready:
            return ()
        listed = {member.name for member in self.services.lost()}
        absent = [
            claim
            for claim in self._membership.absent()
            if claim.name in listed or self._quorum.expects(claim.name)
        ]
        return tuple(replace(self._membership.seen(claim), state="failed") for claim in absent)

    def failed(self) -> list[str]:
        """The names of the members that have failed, absent ones included."""
        absent = [member.name for member in self.absent()]
        return [claim.name for claim in self._membership.failed()] + absent

    def member(self, name: str) -> Member | None:
        """The member of this name, if it is known."""
        return self._membership.member(name)

    def rtt(self, a: str, b: str) -> float | None:
        """The round trip between two members in seconds: measured from here, else estimated from
        their coordinates; None when neither is possible.
        """
        return self._coordinates.rtt(a, b)

    @property
    def coordinates(self) -> dict[str, Coordinate]:
        """Those of the running members, by name, as far as they are known."""
        return self._coordinates.known()

    @property
    def readiness(self) -> Readiness:
        """Whether this member can be relied on: see `gossip/readiness.py`."""
        readiness = self._shared.readiness
        if readiness.ready and not self.shards.have_copies():
            return Readiness(ready=False, reason="shards lack copies")
        return readiness

    @property
    def quorum(self) -> QuorumView:
        """Whether most of the expected members run, as seen from here: advice."""
        return self._quorum.view

    def why(self, name: str) -> list[Case]:
        """The suspicions of a member that are known here, the latest first, with their reasons."""
        return self._membership.suspicions.cases(name)

    def unreached(self) -> dict[str, bool]:
        """The running members that did not answer the last probe of this one directly; the value
        says whether a relay reached them.
        """
        there = dict.fromkeys(claim.name for claim in self._membership.others())
        reached = self._prober.unreached.items()
        return {name: bool(through) for name, through in sorted(reached) if name in there}

    @property
    def health(self) -> int:
        """This member's score of itself: 0 is well, and the greater, the longer it waits for
        others.
        """
        return self._membership.health.score

    @property
    def round_trips(self) -> Histogram:
        """The round trips of all answered probes."""
        return self._membership.rtt.taken

    @property
    def lateness(self) -> Histogram:
        """How late the timers of this member fired: its process was busy, or stood still."""
        return self._membership.health.lateness

    def open_value(self, name: str, kind: type[T]) -> T:
        """The value called `name`, live; `CrdtError` when that name has another type."""
        return self.store.open(name, kind)

    def names(self, prefix: str = "") -> dict[str, str]:
        """The names in use that start with `prefix`, each with its type."""
        return {name: kind.NAME for name, kind in self.store.types(prefix)}

    def digest(self) -> str:
        """A hash of the whole replicated state, hex: equal on two members exactly when their states
        are equal.
        """
        return self.store.digest()

    def context(self) -> CausalContext:
        """A copy of the causal context: the events of the data that have been seen here."""
        return self.store.context.copy()

    def held_by(self, context: CausalContext) -> tuple[str, ...]:
        """The other members that are known to have seen all of `context`."""
        return self._replication.held_by(context)

    def converged(self) -> bool:
        """Whether every other member, as last heard, sees the same members and holds the same
        data.
        """
        return self.joined and self._anti_entropy.agreed(self._replication.hash())

    @property
    def joined(self) -> bool:
        """Whether another member was ever met; True also when there were no addresses to call."""
        return self._reconnect.joined

    # Writing.

    def set_tags(self, tags: Mapping[str, str], now: int) -> None:
        """Let the others see these tags and no others from now on. `ValueError` for tags that
        cannot be carried.
        """
        self._tags.set(tags, now)

    def keep(self, key: bytes, record: bytes | None) -> None:
        """Keep a record of the driver for the next run, or delete it. Its key begins with a byte
        that no other records have.
        """
        self._persistence.pending.append((key, record))

    def recall(self, key: bytes) -> bytes | None:
        """A record as the last run has kept it."""
        return self._persistence.recall(key)

    def solicit(self, now: int) -> None:
        """Send local writes at once, and request acknowledgements, which show in `held_by`."""
        self._replication.solicit(now)
        self._settle(now)

    def statistics(self) -> Statistics:
        """Counts of datagrams, and of what became of them."""
        return Statistics(
            datagrams_sent=self._outbox.datagrams,
            bytes_sent=self._outbox.bytes,
            datagrams_received=self._inbox.datagrams,
            bytes_received=self._inbox.bytes,
            dropped={reason: self._drops[reason] for reason in sorted(self._drops)},
            probes=dict(self._prober.outcomes),
            suspicions=self._membership.suspicions.begun,
            suspicions_ended=dict(self._membership.suspicions.ended),
            refutations=self._membership.refutations,
            name_conflicts=self._membership.conflicts.count,
            members_refused=self._membership.refused,
            accusations_unattributed=self._membership.unattributed,
            users=self.user_counts(),
            measurements_ignored=self._coordinates.ignored,
        )

    def unopened(self) -> list[Source]:
        """The hosts that send datagrams which do not open, the latest first: not all of many."""
        return self._inbox.unopened.sources()

    def check(self) -> None:
        """Assert every invariant of this member's state."""
        self._membership.check()
        self._coordinates.check()
        self._quorum.check()
        if self.phase != "left":  # then no timer is set any more
            self._messaging.check()
        self.store.check()
        timer = self._timers.next
        assert self.phase != "running" or timer is not None, "a running member waits for nothing"

    # Broadcasts and queries.

    def broadcast(self, topic: str, payload: Any, now: int) -> int:
        """Send an event to the users of all members, this one's included; its number.

        `ValueError` or `TypeError` for a topic or a payload that cannot be carried,
        `TooManyEvents` while there is no room: `broadcast_wait` says for how long.
        """
        number = self._messaging.broadcast(topic, payload, now)
        self._settle(now)
        return number

    def broadcast_wait(self, now: int) -> int:
        """How long until there is room for another event or query, in nanoseconds; usually 0."""
        return self._broadcasts.wait(now)

    def query(
        self,
        topic: str,
        payload: Any,
        timeout: int,
        now: int,
        *,
        where: Where | None = None,
        relays: int = 0,
    ) -> int:
        """Ask the users of the members that `where` selects; the number of the query.

        Answers come as `QueryAnswered` until `QueryDone`, which comes when all have answered or
        after `timeout` (ns). Each answer comes through so many `relays` besides. Without any, a
        query that names its members goes to these alone. Errors are those of `broadcast`.
        """
        number = self._messaging.query(topic, payload, timeout, now, where=where, relays=relays)
        self._settle(now)
        return number

    def answer(self, query: QueryId, payload: Any, now: int) -> bool:
        """Answer a query, once. False when its time is up, or it has been answered.

        `ValueError` or `TypeError` for a payload that cannot be carried.
        """
        is_sent = self._messaging.answer(query, payload, now)
        self._settle(now)
        return is_sent

    def decline(self, query: QueryId, now: int) -> None:
        """Say that no handler here answers this query, so that the asker need not wait."""
        self._messaging.queries.answer(query, None, now)
        self._settle(now)

    def cancel_query(self, number: int) -> None:
        """Forget a query of ours; answers to it are dropped."""
        self._messaging.queries.cancel(number)

    def user_counts(self) -> Mapping[str, int]:
        """Counts of what became of events, queries and answers, by name."""
        return self._messaging.counts()

    # After each call.

    def _settle(self, now: int) -> None:
        """Let the machines work that have something to do, push local writes, and persist what
        changed.
        """
        store, work = self.store, self._work
        if self.phase != "left":
            if store.internal:
                work.add("presence")
            if store.changed_rights:
                work.add("rights")
            if work:
                for machine, step in self._steps:
                    if machine in work:
                        work.discard(machine)  # before: it may have more to do after the next call
                        step(now)
                if store.internal:  # some of them have written
                    self.presences.refresh()
            if self._absences.unpublished and store.context:
                self._absences.publish()
            if store.unsent:
                self._replication.gather(now)
            self._endings.plan(now)
        records = (
            self._persistence.take(store) if self._persistence.pending or store.is_unsaved else ()
        )
        if records or self._unsaved:
            # Without new records, the callbacks still wait: earlier records may be in flight.
            self._outbox.effects.append(Persist(records, tells=bool(self._unsaved)))
            if self._unsaved:
                self._saving.append(self._unsaved)
                self._unsaved = []

    def _when_saved(self, do: Callable[[int], None], now: int) -> None:
        """Do something when all that was kept until now is on the disk; at once without one."""
        if self._persistence.durable:
            self._unsaved.append(do)
        else:
            do(now)

    def saved(self, now: int) -> None:
        """The records of the next `Persist` that `tells` are on the disk."""
        for do in self._saving.popleft():
            do(now)
        self._settle(now)

    def use_shards(self, do: Callable[[Requests, int], None], now: int) -> None:
        """Have something read or written in sharded maps."""
        do(self.sharded, now)
        self._settle(now)

    def _ask_for_clock(self, name: str) -> tuple[bytes, ...]:
        """What to send with a probe of a member whose clock is not known."""
        question = self._clock.ask(name)
        return () if question is None else (self._coordinates.with_clock(question),)

    def _written(self) -> None:
        if self.on_write is not None:
            self.on_write()

    def _count_expected(self) -> int | None:
        """Return the number of members whose clocks count, or None while that is unknown."""
        return len(self._quorum.known_names()) if self._shared.readiness.ready else None

    def _forget_boot(self, name: str) -> None:
        """Drop what a member said before it went or restarted."""
        self._replication.forget(name)
        self._anti_entropy.forget(name)
        self._coordinates.forget(name)
        self._clock.forget(name)
        self._prober.forget(name)
        self.keys.forget(name)
        self._admissions.forget(name)

    def _forget_recalled(self) -> None:
        """Drop what an earlier run knew of members that have not been met since."""
        for claim in self._membership.recalled.values():
            if claim.state is State.LEFT:
                self._persistence.forget(claim.name)
        self._membership.recalled = {}


class _Exchange(Listener):
    """Passes on what one machine of a peer tells to the others that it concerns."""

    def __init__(self, peer: Peer) -> None:
        self._peer = peer

    def member_changed(self, event: MemberEvent) -> None:
        peer, name = self._peer, event.member.name
        peer._outbox.effects.append(event)
        peer.ownership.forget()  # it may have other tags, which the version of the table omits
        peer.shards.placement.forget()
        peer._quorum.member_changed(event.member)
        peer._messaging.on_member_event(event)
        peer._absences.member_changed(name)
        peer._lanes.member_changed()
        peer._rights.member_changed(name)
        if isinstance(event, MemberJoined | MemberUpdated | MemberRecovered):
            known = peer._membership.get(name)
            assert known is not None, "users were told of a member that is not listed"
            peer._persistence.remember(known)
        if isinstance(event, MemberJoined | MemberFailed | MemberLeft):
            peer._forget_boot(name)

    def has_left(self, gone: Claim) -> None:
        self._peer._persistence.depart(gone)
        self._peer._absences.member_changed(gone.name)
        self._peer._quorum.forget(gone.name)

    def is_forgotten(self, name: str) -> None:
        self._peer._forget_boot(name)
        self._peer._persistence.forget(name)
        self._peer._quorum.forget(name)

    def is_suspected(self, now: int) -> None:
        self._peer._prober.on_suspicion(now)

    def is_contested(self, known: Claim, claim: Claim, now: int) -> None:
        self._peer._prober.challenge(known, claim, now)

    def has_rival(self, rival: Claim, now: int) -> bool:
        spare_names = self._peer._spare_names
        return spare_names is not None and spare_names.hear_of(rival, now)

    def has_our_key(self, other: Claim, now: int) -> None:
        self._peer._copies.hear_of(other, now)

    def has_called(self, datagram: bytes, missing: Claim) -> None:
        self._peer._refusals.probed(datagram, self._peer._prober.number_for(missing))
        self._peer._roaming.repeat(missing)

    def we_are_ready(self) -> None:
        peer = self._peer
        peer._work.update(("quorum", "shards", "absences"))
        peer.services.take_over()
        peer._rights_recovery.start()

    def more_after_failure(self, now: int) -> bytes:
        return self._peer._key_rotation.renewed(now)

    def we_are_renamed(self, rival: Address, now: int) -> None:
        self._peer._identity_changes.after_rename("renamed", rival, now)

    def we_have_left(self) -> None:
        self._peer.phase = "left"
        self._peer._timers.clear()
        self._peer.store.frozen = True
