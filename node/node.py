"""`Node`: a cluster member inside your own trio program.

It has a `gossip.Peer`, the protocol, and a `Driver`, which runs that on a real socket. This module
starts and ends them, and has the calls for users.
"""

from __future__ import annotations

import logging
import os
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import Any, BinaryIO, ClassVar, Literal, Never, ParamSpec, Self, TypeVar
from weakref import WeakSet

import trio

from coterie import gossip
from coterie.crdt import CausalContext, CrdtError, Guarded, NamedValues, Replicated
from coterie.crdt.erasure import keys_of, mark, remove_counter_tombstones
from coterie.crdt.expiry import TTL_MAX
from coterie.crdt.mutation_lock import changes
from coterie.crdt.store import DROPPED
from coterie.gossip.effects import Readiness, Trouble
from coterie.gossip.members.address_discovery import AddressFrom
from coterie.gossip.members.reconnect import CommonPorts
from coterie.gossip.replication.lanes import LANE_TIMEOUT
from coterie.gossip.sharding.rebalancing import ShardsView
from coterie.node.batches import Batch
from coterie.node.config import Config, HostName, checked_config, place_of
from coterie.node.coordination.cache import Cache, CachedValues
from coterie.node.coordination.leadership import Term, leadership
from coterie.node.coordination.limiter_stats import LIMITS, LimitsInUse
from coterie.node.coordination.ownership import OwnerReader, choice
from coterie.node.coordination.presence import Presence
from coterie.node.coordination.rate_limiters import ExactLimiter, Limiter
from coterie.node.coordination.sharded import ShardedMap
from coterie.node.diagnosis.process_stats import VITALS, vitals
from coterie.node.diagnosis.reachability import (
    REACH,
    case_object,
    gather_reachability,
    unreached_payload,
)
from coterie.node.discovery.checks import Checks
from coterie.node.discovery.instances import Instance, Lists, Picks
from coterie.node.discovery.registry import Services
from coterie.node.driver import Driver, clock
from coterie.node.durations import NS, check_timeout
from coterie.node.errors import (
    NodeClosed,
    NodeError,
    NotStarted,
    StartError,
    SyncTimeout,
    ungrouped,
)
from coterie.node.key_derivation import as_key, cluster_key
from coterie.node.keyring import CONFIRMED, Keys
from coterie.node.local_group.group import Group
from coterie.node.local_group.well_known_port import CommonPort, common_ports
from coterie.node.log_events import log_event
from coterie.node.messaging import Answerer, Answers, BroadcastReader, Messaging, Selection
from coterie.node.network.addresses import text_of
from coterie.node.network.seeds import Found, Seeds
from coterie.node.network.udp import is_loopback
from coterie.node.node_lock import Door, ValueClosed, reads, uninterrupted
from coterie.node.storage import backup
from coterie.node.storage.backup import Restored
from coterie.node.storage.capacity import limits_of
from coterie.node.storage.disk import Disk
from coterie.node.storage.erasure import ERASED, Erasure, is_gone
from coterie.node.subscriptions import EventReader, QuorumReader, Reader, Watcher, Watchers
from coterie.node.system import Machine, Socket, machine_of, no_garbage
from coterie.node.tags import Tags
from coterie.node.warning_messages import conflict, hint, sentence

log = logging.getLogger("coterie")

LANE_POLL = 0.002
"""Seconds between two checks whether a starting node has inherited a counter lane."""

MET_WITHIN = 0.1
"""The most seconds that a start waits for the answer of another process on the machine."""

JOIN_SECONDS = 10.0
"""Seconds after which the log tells that no member answers at an address."""

CALL_AGAIN = 1.0
"""Seconds between two calls of such an address."""

GONE = "coterie.gone"
"""The topic of the query that has all members stop expecting one that none of them lists."""

ASK_AGAIN = 0.1
"""Seconds after which `sync` asks again the members that have not confirmed the writes."""

HAND_ON = 60.0
"""Seconds that a member with an unused part of a data directory tries to hand its data on."""

TIDY = 1.0
"""Seconds between two looks for cached values that are too old."""

LOOK_FOR_CACHES = 10.0
"""Seconds between two looks whether this node has any caches. The first values of the first one may
keep their memory for as long."""

GIVE_BACK = 10
"""The most of these looks until the memory of dropped values goes back to the system. More often
would cost a busy cache time: it needs that memory again."""

T = TypeVar("T", bound=Replicated)
K = TypeVar("K")
P = ParamSpec("P")
R = TypeVar("R")
AnyReader = TypeVar("AnyReader", bound=Reader[Any])


@uninterrupted
class Node(NamedValues):
    """A member of the cluster, inside `async with Node(config) as node`. After that block the node
    can be started again.

    Reads and writes are plain calls on local memory; only waiting is async.
    """

    _DOOR: ClassVar[type[Door]] = Door

    START: ClassVar[str] = "async with Node(config) as node"
    """What to try when the node was not started."""

    def __init__(self, config: Config) -> None:
        self.config = checked_config(config, type(self).__name__)
        self._entered = self._over = False
        self._door = self._DOOR()
        self._guarded = Guarded(self._door)
        self._peer: gossip.Peer | None = None
        self._socket: Socket | None = None
        self._disk: Disk | None = None
        self._given = config
        self._group: Group | None = None
        self._ports: CommonPorts | None = None
        """Where other machines call the group."""
        self._has_part = False
        """Whether this node brings in what an unused part of a shared data directory holds."""
        self._blocked: set[gossip.Address] = set()
        self._handover: trio.Event | None = None
        """Set when the latest writes went to the disk and to other members."""
        self._handed_over: trio.Event | None = None
        """The last one that did not end with an exception."""
        # Weak: a reader that its user dropped, by a break or otherwise, gets nothing any more.
        self._held_back: list[object] | None = None
        """The effects for users that wait until the start has returned."""
        self._readers: WeakSet[EventReader[gossip.MemberEvent]] = WeakSet()
        self._watchers = Watchers()
        """And the backups that are being made: they are told what changes."""
        self._part_readers: WeakSet[Reader[Any]] = WeakSet()
        self._caches: dict[str, CachedValues] = {}
        """What is cached here, by group."""
        self._limits = LimitsInUse()
        self._erase_beside: Callable[..., Awaitable[None]] | None = None
        self._messaging = Messaging(self._active, clock, self._do)
        self._messaging.answer(REACH, lambda _: unreached_payload(self._started().unreached()))
        self._messaging.answer(GONE, lambda question: self._stop_expecting(question.payload))
        self._messaging.answer(ERASED, lambda question: self._is_gone(question.payload))
        self._messaging.answer(LIMITS, lambda _: self._limits.payload())
        self._messaging.answer(VITALS, lambda asked: vitals(self._started(), asked.payload))
        if config.traces:
            from coterie.node.diagnosis.tracing import trace_calls

            trace_calls(self)
        self.tags = Tags(lambda: self)
        """The tags that other members see beside the name; to be read and changed."""
        self.services = Services(lambda: self)
        """What the processes of the cluster offer, and where."""
        self.keys = Keys(lambda: self)
        """The secrets with which members get into the cluster."""

    # Start and end.

    async def __aenter__(self) -> Self:
        if not trio.lowlevel.in_trio_task():
            remedy = "trio.run(main), or an AsyncioNode or BlockingNode for other programs"
            raise NodeError("a node runs under trio", remedy=remedy)
        if self._entered:  # a second start would take socket and tasks from the first
            why = "a node can be started again after its block has ended"
            raise NodeError(f"the node {self.name!r} runs already", why=why, remedy="another Node")
        self._exit = AsyncExitStack()
        try:
            with ungrouped():
                await self._start()
            return self
        except BaseException as error:
            with ungrouped():
                await self._exit.__aexit__(type(error), error, error.__traceback__)
            raise

    async def _start(self) -> None:
        """Start everything; `_exit` ends what was started, also when a later step fails."""
        self._exit.callback(self._close)
        self._entered = True
        self._door.open()
        self._machine = machine_of(self._given)
        self._socket, reached = self._machine.listen(*self._given.bind_addresses)
        self._door.release = self._socket.close
        self._group = self._machine.group(self._given)
        if self._group is not None:
            self.config = await self._group.enter(reached)
            if not is_loopback(self.config.bind_address.host):
                self._ports = common_ports(str(self.config.cluster), self.config.join)
        if self.config.disk_key is not None and self.config.data_dir is None:
            log.warning(
                "without a data directory, there is nothing that the disk key could seal",
                extra=log_event("secret.unused"),
            )
        if self.config.data_dir is not None:
            secrets = self.config.disk_secrets
            if not all(map(as_key, secrets)):
                log.warning(
                    "a disk key is not one that `coterie keygen` printed: passphrases can be tried"
                    " on a stolen disk",
                    extra=log_event("secret.weak"),
                )
            with no_garbage():
                self._disk = self._machine.disk(place_of(self.config.data_dir), secrets)
        # Later, a network card in `bind` may have other addresses than the socket, or none.
        bound = replace(self.config, bind=text_of(self.config.bind_addresses))
        is_other = partial(self._machine.is_other, bound, reached)
        self._seeds = Seeds(self.config.join, is_other)
        joins = (await self._seeds.look_up()).addresses
        if self._group is not None:
            joins = [*joins, *self._group.joins]
        await trio.lowlevel.checkpoint_if_cancelled()
        announced = self._machine.announced(self.config, reached, self._seeds.resolved)
        secret = await self._cluster_key()
        with no_garbage():
            self._peer = peer = self._make_peer(self._machine, secret, *announced)
        self._driver = Driver(
            peer, self._machine, self._socket, self._disk, self._blocked, self._notify, self._door
        )
        self._checks = Checks(peer, self._machine, self._door)
        self._lists, self._picks = Lists(peer, self._machine), Picks(self._machine)
        log.info(
            "listening: gossip=%s", peer.address, extra=log_event("agent.listening", "address")
        )
        if self._group is not None:
            self._group.show(peer, self._has_ended)
        self._serving, self._ending, self._over = trio.Event(), trio.Event(), False
        self._nursery = await self._exit.enter_async_context(trio.open_nursery())
        self._exit.callback(self._ending.set)
        self._nursery.start_soon(self._run)
        peer.store.guard, peer.store.refusal = self._door.check, ValueClosed
        peer.store.limits = limits_of(self.config, peer.store, self._disk, lambda: peer.shards.size)
        peer.on_write, self._door.look = self._written, self._driver.wake
        alone = None if self._group is None or self._group.joins else True
        self._do(peer.start, clock(), joins, alone=False if self._seeds.is_open else alone)
        self._do(self.services.follow_settings, self.config.services, self.config.checks)
        await self._serving.wait()
        if self._group is not None and self._group.joins:
            # Other processes run here. From now on, they count this one among those that have a
            # write: a program may start two nodes, and sync at once.
            with trio.move_on_after(MET_WITHIN):
                while not peer.joined:
                    await self._driver.news(MET_WITHIN)
        if peer.awaits_lane:
            await self._wait_for_lane(peer)

    async def _wait_for_lane(self, peer: gossip.Peer) -> None:
        """Delay the start briefly, so that the first increments continue an existing counter lane.

        The program cannot subscribe to events before the start returns, so they are held back.
        """
        self._held_back = []
        with trio.move_on_after(LANE_TIMEOUT / NS):
            while peer.awaits_lane:
                await self._driver.news(LANE_POLL)
        self._nursery.start_soon(self._deliver_held_back)

    async def _deliver_held_back(self) -> None:
        await trio.sleep(LANE_POLL)  # as long as the first response of another member might take
        held_back, self._held_back = self._held_back or [], None
        for effect in held_back:
            self._notify(effect)

    def __enter__(self) -> Never:
        remedy = f"{self.START}, or a BlockingNode for a program without trio"
        raise NodeError("a Node is for trio programs", remedy=remedy)

    def __exit__(self, *_: object) -> None:
        """Never reached."""

    async def __aexit__(self, *_: object) -> None:
        # An error of the caller passes by itself; only what failed in the node is raised here.
        with ungrouped():
            await self._exit.__aexit__(None, None, None)

    async def leave(self) -> None:
        """Leave the cluster. Returns when enough members have confirmed it, or after a bounded
        time.
        """
        peer = self._started()
        self._do(peer.leave, clock(), handover=round(self.config.handover * NS))
        while peer.phase == "leaving" and not self._over:
            await self._driver.news(ASK_AGAIN)
        self._close_readers()

    @property
    def phase(self) -> str:
        """One of new, running, leaving, left."""
        return "new" if self._peer is None else self._peer.phase

    async def _run(self) -> None:
        """Run all tasks of this node, and leave when its block has ended or a task has failed.

        They run in a task of their own and in a shield. So neither a cancelled caller nor an
        interrupt, which trio raises in the main task, keeps the node from telling the others that
        it leaves, and from saving what it has.
        """
        with trio.CancelScope(shield=True):
            try:
                await self._drive(self._serve)
            finally:
                self._nursery.cancel_scope.cancel()  # after a failure the block ends now
                try:
                    await self._drive(self.leave)
                finally:
                    self._over = self._started().store.frozen = True
                    self._close_readers()
                    if self._disk is not None:
                        await self._disk.commit()

    async def _drive(self, until: Callable[[], Awaitable[None]]) -> None:
        """Run the driver until this function has returned."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._driver.receive)
            nursery.start_soon(self._driver.keep_time)
            await until()
            nursery.cancel_scope.cancel()

    async def _serve(self) -> None:
        """Run the tasks that a node needs beside the driver, until its block has ended and it has
        left.
        """
        try:
            async with trio.open_nursery() as nursery:
                self._messaging.nursery = nursery
                self._serving.set()
                nursery.start_soon(self._seeds.look_on, self._is_alone, self._call_found)
                nursery.start_soon(self._driver.fresh_ports.run)
                nursery.start_soon(self._checks.run)
                nursery.start_soon(self._tidy_caches)
                if self._group is not None:
                    calls = self._is_alone, self._call_found, self._hand_on
                    ports = self._common_ports()
                    nursery.start_soon(self._group.run, self._driver.peer, ports, *calls)
                if self._disk is not None:
                    nursery.start_soon(self._save, self._disk)
                    nursery.start_soon(self._driver.tell_saved, self._disk)
                await self._ending.wait()
                await self.leave()
                nursery.cancel_scope.cancel()
        finally:
            self._messaging.nursery = None

    def _has_ended(self, replica: str) -> None:
        """Another process of the application was killed."""
        self._do(self._started().ended, replica, clock())

    async def _hand_on(self, config: Config) -> None:
        """Run a member with these settings until it has passed on all rights of its last process,
        and another one holds its data.
        """
        former = Node(config)
        former._has_part = True
        async with former:
            with trio.move_on_after(HAND_ON):
                while not former.readiness.ready or former._driver.peer.takes_rights:
                    await former._driver.news(ASK_AGAIN)
            former._do(former._started().give_rights, clock())  # a leave waits for less long
            await former.sync(acks=2, timeout=HAND_ON)

    async def _save(self, disk: Disk) -> None:
        try:
            await disk.run()
        finally:
            # At once, so that an HTTP client that waited for the disk gets no part of an answer.
            self._nursery.cancel_scope.cancel()

    async def _tidy_caches(self) -> None:
        """Drop cached values that are too old. When no more of them follow, or after a while, the
        system gets their memory back.
        """
        waited = 0
        while True:
            await trio.sleep(TIDY if self._caches else LOOK_FOR_CACHES)
            dropped = False
            for cached in list(self._caches.values()):
                while self._door.work(cached.drop_ended):
                    dropped = True
                    await trio.lowlevel.checkpoint()
            if waited and (not dropped or waited >= GIVE_BACK):
                self._machine.give_back_memory()
                waited = 0
            elif waited or dropped:
                waited += 1

    def _close_readers(self) -> None:
        readers: list[Reader[Any]] = [*self._readers, *self._part_readers]
        for reader in readers:
            reader.close()
        for cached in list(self._caches.values()):
            cached.forget()
        self._messaging.close()

    async def _cluster_key(self) -> bytes:
        """The key under which the members talk. A passphrase is stretched, in a thread."""
        secret, cluster = self.config.secret_bytes, self.config.cluster
        if not secret or as_key(secret) is not None:
            return cluster_key(secret, cluster)
        log.warning(
            "the secret is not one that `coterie keygen` printed: from one recorded datagram,"
            " passphrases can be tried",
            extra=log_event("secret.weak"),
        )
        limiter = trio.CapacityLimiter(1)
        return await trio.to_thread.run_sync(cluster_key, secret, cluster, limiter=limiter)

    def _make_peer(
        self, machine: Machine, secret: bytes, address: gossip.Address, address_from: AddressFrom
    ) -> gossip.Peer:
        config = self.config
        timings = {"lan": gossip.Timing.lan, "wan": gossip.Timing.wan, "local": gossip.Timing.local}
        try:
            peer = gossip.Peer(
                name=str(config.name),
                spare_names=isinstance(config.name, HostName),
                address=address,
                address_from=address_from,
                second_address=machine.second_address(config, self._socket, address),
                one_family=len(config.bind_addresses) == 1 and config.bind_address.host != "::",
                secret=secret,
                former_secret=config.secret_bytes if machine.tells_version_1 else None,
                wall=machine.wall,
                uptime=lambda: round(machine.uptime() * NS),
                random=machine.random(),
                entropy=machine.entropy,
                timing=replace(
                    timings[config.profile](),
                    horizon=round(config.horizon * NS),
                    horizon_events=config.horizon_events,
                    hide_services_after=round(float(config.hide_services_after) * NS),
                ),
                tags=config.tags,
                expected=config.expected,
                recovered=self._disk.recovered if self._disk is not None else None,
                machine=machine.name,
                shares_directory=self._has_part or self._group is not None,
                key_seed=None if self._group is None else self._group.key_seed,
                common_ports=self._ports,
            )
            peer.shards.settings = config.copies, config.shard_weight
            return peer
        except CrdtError as error:
            raise StartError(
                f"the state in {str(config.data_dir)!r} cannot be read",
                why=str(error),
                remedy="another data_dir: the other members still have the data",
            ) from None

    def _close(self) -> None:
        for resource in (self._disk, self._socket, self._group):  # the place after its directory
            if resource is not None:
                resource.close()
        self._disk = self._socket = self._group = None
        self._door.thread = None
        self._entered = False

    def _started(self) -> gossip.Peer:
        """The peer, also after it has left; `NodeClosed` when this node was never started,
        `NodeError` in another thread than its own.
        """
        peer = self._known()
        self._door.check()
        return peer

    def _known(self) -> gossip.Peer:
        """The same in any thread, for what never changes."""
        if self._peer is None:
            raise NotStarted("the node was not started", remedy=self.START)
        return self._peer

    def _active(self) -> gossip.Peer:
        """The peer; `NodeClosed` when this node was never started or has left."""
        peer = self._started()
        if peer.phase == "left" or self._over:
            raise NodeClosed("the node has left", remedy="a new Node")
        return peer

    # Members.

    @property
    def name(self) -> str:
        """This member's name. Where none was given, the host's, or another when that is taken."""
        return str(self.config.name) if self._peer is None else self._peer.name

    @property
    def id(self) -> str:
        """This member's id, hex."""
        return self._known().id

    @property
    def address(self) -> gossip.Address:
        """The address at which other members reach this one."""
        return self._known().address

    def members(self) -> tuple[gossip.Member, ...]:
        """All known members, this one included, by name."""
        return self._started().members()

    def events(self) -> EventReader[gossip.MemberEvent]:
        """Iterate over membership events from now on, until this node has left. When called before
        the node is started, from the first event on.
        """
        if self.phase != "new":
            self._active()
        return self._read(EventReader[gossip.MemberEvent](), self._readers)

    def subscribe_all(self, reader: EventReader[Any]) -> None:
        """Put all events into one reader: membership events, and broadcasts of every topic."""
        self._active()
        self._readers.add(reader)
        self._messaging.readers.add(reader)

    also_tell = subscribe_all  # the earlier name

    @property
    def quorum(self) -> gossip.QuorumView:
        """Whether most of the expected members are present, as seen from here. This is advice: the
        node does nothing by it, and for some seconds both sides of a partition may see a majority.
        """
        return self._started().quorum

    def quorum_changes(self) -> QuorumReader:
        """Iterate over the quorum view: the present one first, then one for each change of its
        state, until this node has left. A slow reader gets the latest.
        """
        self._active()
        return self._read(QuorumReader(lambda: self.quorum))

    # Who is present, who owns a key, and who leads.

    def presence(self, topic: str) -> Presence:
        """Who is here: entries that belong to a member, and vanish with it."""
        return Presence(lambda: self, topic)

    def owner(
        self, key: Any, *, where: Selection = None, weights: str = "", zones: str = ""
    ) -> gossip.Member | None:
        """The running member that a key belongs to: the same one at all members that see the same
        table. When a member comes or goes, only the keys that it gets or had change their owner.

        `where` selects the members that may own keys, as for a query; None when there is none.
        `weights` is the tag with the weight of each member, a number.
        """
        peer = self._active()
        name = peer.ownership.owner(key, choice(where, weights, zones))
        return None if name is None else peer.member(name)

    def owners(
        self, key: Any, n: int, *, where: Selection = None, weights: str = "", zones: str = ""
    ) -> list[gossip.Member]:
        """The `n` members that a key belongs to, the first one being `owner(key)`; fewer where
        there are not so many. With `zones`, the name of a tag, they are in different zones if that
        is possible.
        """
        if type(n) is not int or n < 1:
            raise ValueError(f"n is the number of owners, from 1, not {n!r}")
        peer = self._active()
        names = peer.ownership.owners(key, n, choice(where, weights, zones))
        return [member for name in names if (member := peer.member(name)) is not None]

    def mine(self, keys: Iterable[K], *, where: Selection = None, weights: str = "") -> list[K]:
        """Those of the keys that belong to this member."""
        peer, among = self._active(), choice(where, weights, "")
        owner, name = peer.ownership.owner, peer.name
        return [key for key in keys if owner(key, among) == name]

    def owner_changes(
        self, keys: Iterable[Any], *, where: Selection = None, weights: str = ""
    ) -> OwnerReader:
        """Iterate over the owners of some keys: the present one of each first, then each change,
        until this node has left.
        """
        self._active()
        return self._read(OwnerReader(keys, partial(self.owner, where=where, weights=weights)))

    def pick(self, name: str, tag: str | Collection[str] = ()) -> Instance | None:
        """An instance of a service for the next request; None when no healthy one is known. Of two
        that are drawn, it is the nearer one, unless this process has picked that much more often.
        """
        return self._picks.pick(self.services.healthy(name, tag, near=False), self.name)

    def leader(self, name: str) -> gossip.Member | None:
        """The member that leads under this name, as seen from here; None when none does. Each side
        of a partition has its own.
        """
        peer = self._active()
        found = peer.elections.leader(name)
        return None if found is None else peer.member(found[0])

    def leadership(self, name: str, *, majority: bool = False) -> AbstractAsyncContextManager[Term]:
        """Do what only one member should, in `async with node.leadership(name) as term`.

        The block begins when this member leads: one of those that ask for it. When it does not any
        more, the block is cancelled, and ends with `LeadershipLost`. While members do not see each
        other, and for a moment after that, more than one can lead. With `majority`, only a member
        that sees more than half of `Config.expected` leads, which has to have names then.
        """
        return leadership(self, name, majority=majority)

    def limiter(self, name: str, *, rate: int, per: float) -> Limiter:
        """Limit how often something happens at all members together: `hit(key)` is true up to
        `rate` times in each window of `per` seconds, for each key. It is a plain call on local
        memory: what other members let through in the last moments is not counted yet.
        """
        return Limiter(lambda: self, name, rate, per)

    def exact_limiter(self, name: str, *, rate: int, per: float) -> ExactLimiter:
        """The same, but never more than `rate`: in no partition, and whatever crashes. Its `hit` is
        awaited, because it may have to ask others. `Config.expected` has to name all members, and
        more than half of them have to run.
        """
        return ExactLimiter(lambda: self, name, rate, per)

    def sharded(self, name: str) -> ShardedMap:
        """A map of plain values of which a few members hold each entry, and that all read and
        write: for what is larger than one process. The setting `copies` says how many.
        """
        return ShardedMap(lambda: self, name)

    def shards(self) -> ShardsView:
        """How the entries of all sharded maps are spread, as this member sees it."""
        return self._active().shards.view()

    def cache(self, group: str, *, size: int | None = None, ttl: float | None = None) -> Cache:
        """A dictionary of this process, whose values all members can invalidate. It keeps the
        `size` values that were used last, by default 10,000, each for at most `ttl` seconds, by
        default an hour.
        """
        return Cache(lambda: self, self._caches, group, size, ttl)

    # The links between members.

    def rtt(self, a: str, b: str) -> float | None:
        """The round trip between two members in seconds: as measured from here, else estimated from
        their coordinates; None when neither is known.
        """
        return self._started().rtt(a, b)

    def why(self, name: str) -> list[dict[str, Any]]:
        """The suspicions of a member that are known here, the latest first: accusers, outcome, and
        what was known then of the link to it and of this node's own health.
        """
        return [case_object(case, self._now()) for case in self._started().why(name)]

    async def reachability(self, timeout: float = 1.0) -> dict[str, Any]:
        """Which members do not reach which others directly, by their own account.

        `unreached` has objects with `from`, `to`, and whether `others` reach it; `more` counts, by
        member, the names that its answer had no room for; `silent` lists the members that did not
        answer in time.
        """
        peer = self._started()
        name, unreached = peer.name, peer.unreached()
        return await gather_reachability(name, unreached, await self.query(REACH, timeout=timeout))

    async def join(self, addresses: Sequence[str]) -> None:
        """Call members at further addresses. `OSError` names the hosts that could not be resolved
        within seconds; the others are called. The log tells where no member answers.
        """
        peer = self._active()
        found, trouble = await self._seeds.resolve(addresses)
        self._do(peer.join, found, clock(), is_open=self._seeds.is_open)
        if self._messaging.nursery is not None:
            self._messaging.nursery.start_soon(self._tell_silent, found)
        if trouble:
            raise OSError(trouble)

    async def _tell_silent(self, called: Sequence[gossip.Address]) -> None:
        """Log at which of these addresses no member answers."""
        for address in await self._silent(called, JOIN_SECONDS):
            log.warning(
                "no member answers at %s; is that the address of one?",
                address,
                extra=log_event("join.unanswered", "address"),
            )

    async def _silent(
        self, called: Sequence[gossip.Address], timeout: float
    ) -> list[gossip.Address]:
        """The addresses at which no member has answered within so many seconds. They are called
        once a second.
        """
        peer = self._active()
        again = trio.current_time()
        end = again + timeout
        while (silent := peer.silent(called)) and (now := trio.current_time()) < end:
            if now >= again:
                self._do(peer.call_again, silent, clock())
                again = now + CALL_AGAIN
            await self._driver.news(min(again, end) - now)
        return silent

    @changes(answer=None)
    def force_leave(self, name: str) -> None:
        """Make a suspected or failed member count as left, for all members; if it is alive after
        all, it refutes that. A member that is not listed can be named too, if it is still expected,
        or if there are rights of bounded counters that are nobody's. `ValueError` for any other.
        """
        peer, now = self._active(), self._now()
        if not peer.force_leave(name, now):
            raise ValueError(f"{name!r} is no other member that is suspected or has failed")
        with suppress(gossip.TooManyEvents):  # what is listed goes round as a claim in any case
            peer.query(GONE, name, NS, now)
        self._written()

    async def expel(
        self,
        *names: str,
        secret: str | bytes,
        force: bool = False,
        timeout: float = CONFIRMED,
    ) -> list[str]:
        """Throw out members whose machines are in other hands, for ever. The new `secret` is the
        only one from then on, and all other members that are listed here get it. Returns the names
        of those that have to get it in their settings before their next start: they have no data
        directory, which would keep it.

        `NodeError`, and nothing changes, while an unnamed member is on the machine of a named one,
        unless by `force`. `SyncTimeout` when not all have confirmed it in time.
        """
        return await self.keys.expel(names, secret, force=force, timeout=timeout)

    @property
    def _has_own_secret(self) -> bool:
        """Whether the processes of an application made the secret of their cluster themselves."""
        return self._given.secret is None

    def _stop_expecting(self, name: object) -> None:
        """Another member was told that this one will not return."""
        peer = self._active()
        if isinstance(name, str) and all(member.name != name for member in peer.members()):
            peer.force_leave(name, clock(), told=True)

    @changes(answer=None)
    def block(self, addresses: Collection[gossip.Address]) -> None:
        """Exchange no datagrams with these addresses, and with all others again: for demos and
        tests.

        `PermissionError` unless the configuration allows fault injection.
        """
        if not self.config.fault_injection:
            raise PermissionError("fault_injection is off in this node's configuration")
        blocked = frozenset(addresses)
        self._blocked.clear()
        self._blocked.update(blocked)

    def statistics(self) -> gossip.Statistics:
        """Datagrams and bytes since the start, and what became of them."""
        statistics = self._started().statistics()
        return replace(statistics, undelivered=dict(sorted(self._driver.undelivered.items())))

    def _set_tags(self, tags: Mapping[str, str]) -> None:
        self._active().set_tags(tags, self._now())
        self._written()

    def _is_alone(self) -> bool:
        return not self._started().running()

    def _has_met(self) -> bool:
        """Whether this node has met another member, or has none to meet. A join name that was never
        resolved may stand for the whole cluster.
        """
        peer = self._started()
        return peer.joined and (peer.count_others()[0] > 0 or not self._seeds.unheard)

    def _common_ports(self) -> list[CommonPort]:
        """Those of this machine, for this node to hold when no other of its group does."""
        if self._ports is None:
            return []
        calls, held = self._driver.receive_call, self._hold_common_port
        node = self.config.bind_address, self._started(), self._ports
        return [
            CommonPort(*node, self._ports.usual, partial(calls, elsewhere=True), held),
            CommonPort(*node, self._ports.own, calls, held),
        ]

    def _hold_common_port(self, port: int) -> None:
        """This common port of this machine is ours, so nobody else is to be met there."""
        local = [at for at in self._seeds.resolved if self._machine.is_local(at.host)]
        if self._ports is not None and port == self._ports.own:
            for at in local:
                self._do(self._started().hold, at.host)
        self._call_found(Found([], [at for at in local if at.port == port]))

    def _call_found(self, found: Found) -> None:
        """Call the addresses that a look-up of the join names found."""
        peer = self._started()
        if peer.phase == "running":
            is_open = self._seeds.is_open
            self._do(peer.join, found.addresses, clock(), found.gone, is_open=is_open)

    # Data.

    def open_value(self, name: str, kind: type[T]) -> T:
        """The live value of this name; `CrdtError` when the name has another type."""
        return self._guarded.open(self._active().store, name, kind)

    def batch(self) -> AbstractContextManager[None]:
        """Let the changes in a `with` block happen as one: other members and readers see all of
        them or none, and after an exception in the block none has happened.

        The block must be short and must not wait for anything, or it ends with a `CrdtError`, and
        nothing was changed. `ValueError` for more than 10,000 elements or 1 MiB.
        """
        return Batch(self._door, self._active().store.batch(trio.lowlevel.current_task))

    @changes(answer=None)
    def drop(self, name: str) -> None:
        """Remove everything under a name that was seen here, whatever its type; `KeyError` when
        there is nothing. Changes that were not seen here survive, and the name is free for another
        type.

        This takes some 20 µs for each entry. The other kinds of nodes, and agents, do it in steps.
        """
        self._active().drop(name)

    @changes(answer=None)
    def _drop_some(self, name: str) -> bool:
        """Remove a part of a large value, if it is one; whether it was."""
        return self._active().store.drop_some(name)

    @changes(answer=None)
    def expire(self, name: str, seconds: float | None) -> None:
        """Drop everything under a name after so many seconds, whoever writes to it meanwhile; None
        takes that back. `KeyError` when there is nothing under it.
        """
        if seconds is not None and type(seconds) not in (int, float):
            raise TypeError(f"a time is a number of seconds, not {type(seconds).__name__}")
        if seconds is not None and not 0 < seconds <= TTL_MAX:
            raise ValueError(f"a name lasts for more than 0 s and at most {TTL_MAX} s")
        after = None if seconds is None else round(seconds * NS)
        self._active().expire(name, after, self._now())
        self._written()

    def names(self, prefix: str = "") -> Mapping[str, str]:
        """The names in use that start with `prefix`, each with its type."""
        return self._started().names(prefix)

    def watch(self, prefix: str = "", *, since: str | None = None) -> Watcher:
        """Iterate over changes, local and remote, of the values whose names start with `prefix`.

        First comes a `Snapshot`. A slow reader gets the latest of each key, or `Lagged` and a fresh
        `Snapshot`. `NodeClosed` when this node has left.

        With `since`, the `position` of an earlier watch, also of an earlier run of this node, it
        goes on there: the changes since then come first. Where they are not known any more, there
        is a `Snapshot` all the same.
        """
        store = self._active().store
        watcher = self._read(Watcher(store, prefix, since))
        self._watchers.add(watcher)
        store.on_change = self._watchers.notice  # only now: it costs each write some time
        return watcher

    @reads
    def digest(self) -> str:
        """A hash of the whole replicated state: equal on two nodes exactly when their states are
        equal.
        """
        return self._started().digest()

    @property
    def readiness(self) -> Readiness:
        """Whether this node can be relied on: all other members count it as alive, and the data
        that they held then has arrived, and is on the disk if there is a data directory. `reason`
        says what is missing. Once ready, it stays so.
        """
        peer = self._started()
        readiness = peer.readiness
        if readiness.ready and not self._driver.is_saved:
            return Readiness(ready=False, reason="the data is not on the disk yet")
        if readiness.ready and readiness.reason and peer.count_others()[0]:
            return Readiness(ready=True, reason="")  # it was alone when it became ready
        return readiness

    @reads
    def converged(self) -> bool:
        """Whether every other member, by its latest message, sees the same members and holds the
        same data.
        """
        return self._has_met() and self._started().converged()

    async def sync(self, *, acks: int | Literal["majority", "all"], timeout: float) -> None:
        """Return when so many members, this one included, hold all that was written here so far.

        "all" are those that run when this returns, once this node is ready. "majority" is one of
        all that have not left, the failed ones too. `SyncTimeout` after `timeout` seconds; the
        writes stay and go on replicating. `NodeClosed` when this node leaves before.
        """
        self._acks_wanted(acks)
        peer = self._active()
        await self._hand_over_writes()
        context = peer.context()
        saved = self._disk is None  # with a disk, this member does not count before
        with trio.move_on_after(timeout) as scope:
            if self._disk is not None:
                await self._disk.flush()
                saved = True
            while not self._holds(context, acks):
                # A node that has left asks for nothing any more.
                self._do(self._active().solicit, clock())
                with trio.move_on_after(ASK_AGAIN):
                    while not self._holds(context, acks):
                        await self._driver.news(ASK_AGAIN)
        if scope.cancelled_caught or not self._holds(context, acks):
            held = {*peer.held_by(context), *([self.name] if saved else [])}
            states = ("alive", "suspect") if acks == "all" else ("alive", "suspect", "failed")
            counted = [member.name for member in self.members() if member.state in states]
            missing = tuple(name for name in counted if name not in held)
            raise SyncTimeout(len(held), self._acks_wanted(acks), missing)
        await trio.lowlevel.checkpoint()

    async def _hand_over_writes(self) -> None:
        """Give the disk and the other members what was written here before the call. Tasks that
        call it at the same moment share the work.
        """
        while (handover := self._handover) is not None:
            await handover.wait()
            if handover is self._handed_over:
                return
        self._handover = handover = trio.Event()
        try:
            await trio.lowlevel.checkpoint()  # the tasks that write at this moment come first
            now = await self._driver.catch_up()
            self._do(self._active().wake, now)
            self._handed_over = handover
        finally:
            self._handover = None
            handover.set()

    def _holds(self, context: CausalContext, acks: int | str) -> bool:
        return acks == 1 or len(self._started().held_by(context)) + 1 >= self._acks_wanted(acks)

    def _acks_wanted(self, acks: int | str) -> int:
        """The number of members that have to hold a write, as far as this one knows the cluster."""
        if type(acks) is int and acks == 1:
            return 1
        peer = self._started()  # we count, also as we leave
        if acks == "all":  # until we are ready, there may be one that we have not met
            return 1 + len(peer.running()) + (not peer.readiness.ready)
        if acks == "majority":
            return (1 + peer.count_others()[1] + (not self._has_met())) // 2 + 1
        if type(acks) is not int or acks < 1:
            raise ValueError(f'acks is a number from 1, "majority" or "all", not {acks!r}')
        return acks

    async def verify(self, *, timeout: float = 60.0) -> dict[str, int | None]:
        """Compare all data with that of each running member, and take over what only that one has.
        Returns by name how many entries were taken over; None for a member with which the
        comparison did not end in time, as when data changes all the time.
        """
        names = [m.name for m in self.members() if m.state in ("alive", "suspect")]
        taken: dict[str, int | None] = {name: None for name in names if name != self.name}
        with trio.move_on_after(timeout):
            for name in list(taken):
                taken[name] = await self._compare_with(name)
        return taken

    async def _compare_with(self, name: str) -> int:
        """Compare all data with that of one member, and return how much was taken over."""
        while True:
            peer = self._active()
            ended, repaired = peer.store.comparer.compared, peer.store.comparer.repaired
            if self._do(peer.verify, name, clock()):
                while peer.is_comparing:
                    await self._driver.news(ASK_AGAIN)
                if peer.store.comparer.compared > ended:
                    return peer.store.comparer.repaired - repaired
            await trio.sleep(ASK_AGAIN)

    async def erase(
        self, name: str, key: Any = None, *, prefix: bool = False, timeout: float = 60.0
    ) -> Erasure:
        """Remove a value, or one key or element of it, or all names that begin with `name`, and
        return when nothing of it is left in the memory, the logs and on the disks of all members.
        Backups that were made before still have it.

        When the time is up, the `Erasure` names the members that have not confirmed it: also those
        that have left, and have a data directory in which it may still be, and the absent members
        for which the cluster keeps tombstones. They erase it as soon as they hear of it. Repeat the
        call until it is complete.
        """
        check_timeout(timeout)
        store = self._active().store
        keys = keys_of(store, name, key, prefix=prefix)
        for start in range(0, len(keys), DROPPED):
            self._do(self._active().store.remove, keys[start : start + DROPPED])
            await trio.lowlevel.checkpoint()
        asked = [*self._do(mark, store), name, key, prefix]
        answers = await self.query(ERASED, asked, timeout=timeout)
        done = {answer.responder async for answer in answers if answer.payload is True}
        waiting = [m.name for m in self.members() if m.state != "left" and m.name not in done]
        waiting += self._started().left_with_data()
        waiting += self._started().awaited()
        return Erasure(not waiting, tuple(dict.fromkeys(waiting)))

    async def _is_gone(self, asked: Any) -> bool:
        *seen, name, key, prefix = asked
        store = self._active().store
        purge = partial(self._do, remove_counter_tombstones, store, name, key, prefix=prefix)
        gone = await is_gone(store, self._disk, self._save_now, seen, purge)
        if self._erase_beside is not None:
            names = self.names() if prefix else ()
            await self._erase_beside(name, key, prefix=prefix, names=names)
        return gone

    def _save_now(self) -> None:
        """Give the disk and the others what they lack."""
        self._do(self._active().wake, clock())

    # Backups.

    async def backup(self, path: str | os.PathLike[str]) -> None:
        """Save all data in a file, as it is at one moment, while the node goes on. The file gets
        its name when it is complete, and replaces an earlier one. `OSError` when it cannot be
        written.
        """
        await backup.save(path, self._backup_contents())

    def _backup_contents(self) -> AsyncGenerator[bytes, None]:
        """The contents of such a file, block by block."""
        peer = self._active()
        peer.store.on_change = self._watchers.notice
        return backup.contents(peer, self._watchers.of_all, b"".join(self._backup_keys()[-1:]))

    def _backup_keys(self) -> tuple[bytes, ...]:
        """The keys of valid secrets, which seal backups. Without a secret there is none: anybody
        could have made it.
        """
        return self._active().keys.ring.secrets if self.config.secret_bytes else ()

    async def restore(
        self, path: str | os.PathLike[str], *, undelete: bool = False, take_rights: bool = False
    ) -> int:
        """Merge a backup, as if another member had come with this data: what was changed or deleted
        since then stays so. Returns when this node has all of it, also on its disk.

        With `undelete`, entries of the backup that are deleted now are written again, and their
        number is returned. `BackupError`, and nothing changes, when the file is no whole backup. A
        call that is cancelled may have merged a part.

        With `take_rights`, this member soon has the rights of bounded counters that no listed
        member has: for a backup whose cluster is gone.
        """
        with open(path, "rb") as file:  # noqa: ASYNC230  # reading takes place elsewhere
            done = await self._restore_from(file, undelete, take_rights, is_trusted=True)
        return done.written

    async def _restore_from(
        self, file: BinaryIO, undelete: bool, take_rights: bool, *, is_trusted: bool
    ) -> Restored:
        """The same from an open file. If that is not trusted, what would be unpickled is left out,
        unless a member with the secret of this cluster made the file.
        """
        done = await backup.join(
            self._active(),
            file,
            clock,
            self._go_on,
            undelete=undelete,
            keys=None if is_trusted else self._backup_keys(),
            is_gone=take_rights,
        )
        if take_rights:
            self._do(self._active().take_rights, clock())
        self._save_now()
        if self._disk is not None:
            await self._disk.flush()
        return done

    def _go_on(self) -> None:
        """Pass on and save what a long call has changed so far; `NodeClosed` when this node leaves
        meanwhile.
        """
        self._active()
        self._driver.wake()

    # Messages.

    async def broadcast(self, topic: str, payload: Any = None) -> None:
        """Send an event to all members, this one included; plain data of up to 64 KiB.

        It waits while more events are under way than can be repaired. `ValueError` or `TypeError`
        for a payload that cannot be carried.
        """
        await self._messaging.broadcast(topic, payload)

    def broadcasts(self, topic: str | None = None) -> BroadcastReader:
        """Iterate over the events of a topic, or of all, from now on, until this node has left.

        The events of one member come in the order in which it sent them, each once.
        `UserEventsLost` says that some of them could not be had any more, `Lagged` that this reader
        was too slow.
        """
        self._active()
        return self._read(BroadcastReader(topic), self._messaging.readers)

    async def query(
        self,
        topic: str,
        payload: Any = None,
        *,
        timeout: float = 5.0,
        where: Selection = None,
        relays: int = 0,
    ) -> Answers:
        """Ask the members that `where` selects, by default all; iterate over the answers.

        `where` is a mapping of tags, a list of names, or what `node.where(…)` returns. The
        iteration ends when all have answered, at the latest after `timeout` seconds; `silent` then
        names the members that did not answer. With `relays`, each answer also comes through so many
        other members.
        """
        return self._kept(await self._messaging.query(topic, payload, timeout, where, relays))

    @changes(answer=None)
    def answer(self, topic: str, function: Answerer | None) -> None:
        """Answer the queries about a topic with a function. It is called with a `Question`, returns
        the answer, and may be async. It replaces an earlier one; None removes that.
        """
        self._active()
        self._messaging.answer(topic, function)

    # Between the peer and users.

    def _kept(self, reader: AnyReader) -> AnyReader:
        """The reader, kept to the threads that may call this node."""
        reader.door, reader.news.soon = self._door, self._door.soon
        return reader

    def _read(self, reader: AnyReader, among: WeakSet[Any] | None = None) -> AnyReader:
        """The reader, which ends when this node leaves."""
        (self._part_readers if among is None else among).add(reader)
        return self._kept(reader)

    def _written(self) -> None:
        """Something was changed here: the others are told with the next switch of tasks."""
        self._door.news = True

    def _do(self, function: Callable[P, R], /, *args: P.args, **named: P.kwargs) -> R:
        """Change something as a step of the node itself, and tell the others at once."""
        return self._driver.do(function, *args, **named)

    def _now(self) -> int:
        """The time for the peer, for calls of any thread."""
        return clock()

    def _notify(self, effect: Any) -> None:
        """Hand an effect of the peer to the users that it is for."""
        if self._held_back is not None:
            self._held_back.append(effect)
        elif isinstance(effect, Trouble):
            # The processes of an application end at some time, and one of them is the last.
            is_last = effect.kind == "last holder" and self._group is not None and self._is_alone()
            text, extra = sentence(effect, hint(effect, self.config.cluster, self._ports))
            log.log(logging.INFO if is_last else logging.WARNING, "%s", text, extra=extra)
        elif isinstance(effect, gossip.QuorumChanged):
            self._notice_all(QuorumReader)
        elif isinstance(effect, gossip.MemberEvent):
            if isinstance(effect, gossip.NameConflict):
                text, extra = conflict(effect)
                log.warning("%s", text, extra=extra)
            if self._group is not None:
                self._group.look()
            for reader in self._readers:
                reader.notice(effect)
            self._notice_all(OwnerReader)
        else:
            self._messaging.notice(effect, self._started())

    def _notice_all(self, kind: type[QuorumReader | OwnerReader]) -> None:
        for reader in self._part_readers:
            if isinstance(reader, kind):
                reader.notice()
