"""One node, as a scenario holds it: `sim["n3"]`."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import astuple
from typing import Any, TypeVar

from coterie.crdt import NamedValues, Replicated
from coterie.crdt.values import DELETED
from coterie.gossip import (
    Peer,
    QueryAnswered,
    Statistics,
    TooManyEvents,
    UserEvent,
    UserEventsLost,
)
from coterie.gossip.coordination.quota_borrowing import Hit
from coterie.gossip.encryption.keyring import SECRETS_MAX
from coterie.gossip.member import Recipient, State
from coterie.gossip.sharding.coordinator import Found, Place
from coterie.gossip.wire.claims import encode_claim
from coterie.gossip.wire.messages import encode_claims
from coterie.gossip.wire.query_filter import where
from coterie.sim.driver import FIRST, Driver
from coterie.sim.environment.byzantine import LIES
from coterie.sim.environment.clocks import drift
from coterie.sim.environment.disk import Health, Snapshot, count
from coterie.sim.environment.event_queue import SECOND, finite, nanoseconds
from coterie.sim.environment.host import INBOX_MAX, Host
from coterie.sim.environment.trace import Kind
from coterie.sim.errors import SimError
from coterie.sim.invariants.coordination import RATE, key_of
from coterie.sim.invariants.sharding import place_of

SHARDED_FOR = 5 * SECOND
"""So long the users of sharded maps wait."""

T = TypeVar("T", bound=Replicated)


class Handle(NamedValues):
    """One node: its data and its members, as its own program sees them, and every fault of it.

    Its data, its members and the faults of its process need a node that runs: from its start or
    restart to its crash or leave. A paused one runs, and answers with its state when it was paused.
    The faults of its machine (disk, clocks, processor and address) can happen at any time. Reading
    changes nothing, not even the trace.
    """

    __slots__ = ("_host", "_world")

    def __init__(self, world: Driver, host: Host) -> None:
        self._world = world
        self._host = host

    def __repr__(self) -> str:
        host = self._host
        state = "paused" if host.paused else "running" if host.running else "down"
        return f"<{host.name} {state}>"

    @property
    def name(self) -> str:
        """The name of the node."""
        return self._host.name

    @property
    def running(self) -> bool:
        """Whether the node runs; can be read at any time."""
        return self._host.running

    @property
    def trouble(self) -> str:
        """Why the node stopped by itself, or did not start; empty otherwise. Can be read at any
        time.
        """
        return self._host.trouble

    # Its data and its members.

    def members(self) -> dict[str, str]:
        """The state of every member in this node's view, itself included, by name."""
        return {member.name: member.state for member in self._peer().members()}

    def open_value(self, name: str, kind: type[T]) -> T:
        """The value called `name`, live; `CrdtError` when that name has another type."""
        return self._peer().open_value(name, kind)

    def names(self, prefix: str = "") -> dict[str, str]:
        """The names that exist here, each with its type."""
        return self._peer().names(prefix)

    @contextmanager
    def batch(self) -> Iterator[None]:
        """Let the changes in a `with` block be seen by every other node all together or not at all;
        if the block ends with an exception, none of them happens. No time may pass in it.
        """
        store, data = self._peer().store, self._world.watch.data
        since, outermost = store.context.last(store.replica), not store.in_batch
        with store.batch():
            yield
        if outermost:
            data.batches.made(self._host, store, since)

    def drop(self, name: str) -> None:
        """Remove all that this node has seen under a name; `KeyError` when there is nothing."""
        with self.batch():
            self._peer().drop(name)

    def digest(self) -> str:
        """The hash of the whole replicated state of this node."""
        return self._peer().digest()

    def statistics(self) -> Statistics:
        """What this process has sent and received since its start."""
        return self._peer().statistics()

    def broadcast(self, topic: str, payload: Any = None) -> int:
        """Send an event to the users of all nodes; returns its number, from 1 in each boot.

        `ValueError` or `TypeError` for a payload that cannot be sent, `SimError` when too many
        events are sent at one moment, and from a paused node.
        """
        peer, now = self._speaking(), self._world.queue.now
        try:
            number = peer.broadcast(topic, payload, self._clock)
        except TooManyEvents as error:
            raise SimError(f"{self.name}: {error}") from None
        self._say(f"{number} {topic} {payload!r}")
        self._world.watch.broadcasts.said(self._host, peer, number, topic, payload, now)
        self._perform(peer)
        return number

    def query(
        self,
        topic: str,
        payload: Any = None,
        *,
        timeout: float,
        only: Collection[str] = (),
        relays: int = 0,
        think: float = 0.0,
        decline: bool = False,
        zone: str = "",
    ) -> int:
        """Send a query to the users of all nodes, or `only` of these; returns its number.

        A simulated user answers after `think` seconds with the name of its node and the topic, or
        declines. With `zone`, only members whose tag `zone` matches that pattern are asked. The
        errors are those of `broadcast`.
        """
        peer, world, host = self._speaking(), self._world, self._host
        took, wait = nanoseconds(think, "think"), nanoseconds(timeout, "timeout")
        names = tuple(map(world.member_of, only))
        patterns = {"zone": zone} if zone else None
        chosen = where(names=names, patterns=patterns) if names or zone else None
        try:
            number = peer.query(topic, payload, wait, self._clock, where=chosen, relays=relays)
        except TooManyEvents as error:
            raise SimError(f"{self.name}: {error}") from None
        self._say(f"{number} {topic} {payload!r}?")
        world.manners[peer.name, number] = took, decline
        world.watch.broadcasts.said(
            host, peer, number, topic, payload, world.queue.now, names, is_filtered=bool(zone)
        )
        world.watch.queries.asked(host, number, self._clock + wait)
        self._perform(peer)
        return number

    def answers(self, query: int) -> dict[str, Any]:
        """The answers to a query of this process so far, by the node that answered."""
        self._peer()
        return {
            effect.responder: effect.payload
            for effect in self._host.received
            if isinstance(effect, QueryAnswered) and effect.query == query
        }

    def set_tags(self, tags: Mapping[str, str]) -> bool:
        """Set the tags that other members see; False when the node has these already."""
        peer = self._speaking()
        if peer.tags == dict(tags):
            return False
        self._say(f"has the tags {dict(sorted(tags.items()))!r}")
        peer.set_tags(tags, self._clock)
        self._world.set_timer(self._host)
        return True

    # Who is present, who owns a key, and who leads.

    def arrive(self, topic: str, entry: str) -> bool:
        """Add an entry to a topic of presence; it belongs to this process."""
        peer = self._speaking()
        self._say(f"{entry} arrives in {topic}")
        peer.presences.add(topic, entry)
        self._world.watch.coordination.arrived(self._host, topic, entry)
        return True

    def depart(self, topic: str, entry: str) -> bool:
        """Remove an entry that this process has added; False when there is none."""
        peer = self._speaking()
        if not self._world.watch.coordination.departs(self._host, topic, entry):
            return False
        self._say(f"{entry} departs from {topic}")
        peer.presences.remove(topic, entry)
        return True

    def present(self, topic: str) -> list[Any]:
        """The entries that are present in a topic, as seen from here."""
        return self._peer().presences.entries(topic)

    def offer(self, name: str) -> bool:
        """Register an instance of a service at this node; the name replaces an earlier one."""
        peer = self._speaking()
        record = self._world.watch.services.offers(self._host, peer, name)
        self._say(f"offers {name} as {record.port}")
        peer.services.put(name, record)
        return True

    def withdraw(self, name: str) -> bool:
        """Deregister it; False when there is none."""
        peer = self._speaking()
        if not self._world.watch.services.withdraws(self._host, peer, name):
            return False
        self._say(f"withdraws {name}")
        peer.services.delete(name)
        return True

    def offering(self, name: str) -> list[str]:
        """The nodes that offer a service, as seen from here: also those that failed lately."""
        return sorted(found.member for found in self._peer().services.found(name))

    def owner(self, key: str) -> str | None:
        """The name of the node that owns a key, as seen from here."""
        return self._peer().ownership.owner(key)

    def stand(self, name: str, *, majority: bool = False) -> bool:
        """Become a candidate for a leadership; False when this process is one."""
        peer, world, host = self._speaking(), self._world, self._host
        held = world.watch.coordination.candidacies.setdefault((host.index, host.boots), {})
        if name in held and not held[name].over:
            return False

        def notify() -> None:
            if held[name].leads:
                world.watch.coordination.leads(host, peer, held[name], world.queue.now)

        self._say(f"stands for {name}")
        held[name] = peer.elections.stand(name, self._clock, majority=majority, notify=notify)
        self._perform(peer)
        return True

    def resign(self, name: str) -> bool:
        """Be no candidate any more; False when this process is none."""
        peer, host = self._speaking(), self._host
        held = self._world.watch.coordination.candidacies.get((host.index, host.boots), {})
        if name not in held or held[name].over:
            return False
        self._say(f"resigns from {name}")
        peer.elections.resign(held[name])
        self._perform(peer)
        return True

    def leader(self, name: str) -> str | None:
        """The name of the node that leads, as seen from here."""
        found = self._peer().elections.leader(name)
        return None if found is None else found[0]

    def leads(self, name: str) -> bool:
        """Whether this process leads, as far as it knows."""
        self._peer()
        held = self._world.watch.coordination.candidacies.get((self._host.index, self._host.boots))
        return held is not None and name in held and held[name].leads

    def hit(self, name: str, n: int = 1, *, exact: bool = False, per: float = 2.0) -> bool:
        """Use a rate limit of ten in `per` seconds, and return whether the hit was admitted
        immediately. An exact limit may ask other nodes first.
        """
        peer, world, host = self._speaking(), self._world, self._host
        count(n)
        length = nanoseconds(per, "per")
        self._say(f"{n} uses of {name}")
        if not exact:
            counted = peer.counts.add(key_of(name), length, n, RATE)
            if counted is not None:
                now, calm = world.queue.now, world.calm
                world.watch.limits.admitted(host, peer, (name, length), n, now, calm=calm)
            return counted is not None
        made: list[Hit] = []

        def decided() -> None:
            if made and made[0].admitted:
                world.watch.limits.admitted_exactly(host, peer, (name, length), n, world.queue.now)

        made.append(peer.shares.hit(key_of(name), length, RATE, n, self._clock, decided))
        decided()  # it may be decided already
        self._perform(peer)
        return made[0].admitted is True

    def sharded(self, verb: str, key: str) -> bool:
        """Put, get, list or delete an entry of a sharded map. Each put writes a unique number, and
        only the checkers see the results.
        """
        peer, host, queue = self._speaking(), self._host, self._world.queue
        watch = self._world.watch.sharding
        watch.look(self._world.network, queue.now)
        until, place = self._clock + SHARDED_FOR, place_of(key)
        self._say(f"{verb} {key}")
        if verb == "list":
            peer.use_shards(
                lambda sharded, now: sharded.entries_in(
                    [place[0]], b"", until, now, lambda *_: None
                ),
                self._clock,
            )
        elif verb == "get":
            expected = watch.expects(host, peer, key)

            def found(all_found: dict[Place, Found], _: int) -> None:
                watch.found(host, key, expected, all_found.get(place), queue.now)

            peer.use_shards(
                lambda sharded, now: sharded.get([place], until, now, found), self._clock
            )
        else:
            write = watch.writes(host, peer, key, queue.now, deletes=verb == "delete")

            def done(error: Exception | None, _: int) -> None:
                if error is None:
                    watch.wrote(peer, key, write, queue.now)

            value = DELETED if write.deletes else write.number
            peer.use_shards(
                lambda sharded, now: sharded.put(*place, value, 0, until, now, done), self._clock
            )
        self._perform(peer)
        return True

    def force_leave(self, name: str) -> bool:
        """Force a suspected or failed member to leave; False when there is no such member."""
        peer = self._speaking()
        name = self._world.member_of(name)
        gone = peer.force_leave(name, self._clock)
        if gone:
            self._world.watch.forced_out(name)
            self._say(f"{name} is to be gone")
            self._perform(peer)
        return gone

    # The secrets of the cluster.

    def add_secret(self, secret: str) -> bool:
        """Let in whoever has this secret, too; any text stands for one. False if it is valid, or if
        this node does not know all members: they would have to come back.
        """
        peer, key = self._speaking(), self._world.secret_of(secret)
        full = len(peer.keys.ring.secrets) == SECRETS_MAX
        if key in peer.keys.ring.secrets or full or not self._names_all():
            return False
        self._say(f"adds the secret {secret}")
        peer.keys.add(key, self._clock)
        self._keyed(peer)
        return True

    def remove_secret(self, secret: str) -> bool:
        """Let nobody in with this secret any more; "first" is the one in the settings of all nodes.
        False if it is the only one, or if running members do not hold the others yet; and for
        "first" while this node does not know all that start with it.
        """
        peer, key = self._speaking(), self._world.secret_of(secret)
        if secret == FIRST and not self._names_all():
            return False
        if {*peer.keys.ring.secrets} <= {key} or key not in peer.keys.ring.secrets:
            return False
        if peer.keys.others():
            return False
        self._say(f"removes the secret {secret}")
        peer.keys.remove(key, self._clock)
        self._keyed(peer)
        return True

    def expel(self, name: str, secret: str) -> bool:
        """Throw a member out: this secret becomes the only one, and all other members get it. The
        expelled process goes on running, with what it had. False if the secret is valid already,
        or if this node does not know all members: it would throw out the others, too.
        """
        peer, key = self._speaking(), self._world.secret_of(secret)
        if name == self.name or key in peer.keys.ring.secrets or not self._names_all():
            return False
        self._disturb(Kind.SAY, f"expels {name} with the secret {secret}")
        self._world.expelled.add(name)
        self._world.watch.sharding.expelled.add(name)
        self._world.watch.forced_out(self._world.member_of(name))
        peer.keys.expel([self._world.member_of(name)], key, self._clock)
        self._keyed(peer)
        return True

    def _names_all(self) -> bool:
        """Whether a keyring of this node names all that were not expelled. It names no member that
        is unknown here, or that was forced to leave.
        """
        keys = self._peer().keys
        named = {claim.name for claim in keys._known() if keys._stays(claim)}
        hosts, expelled = self._world.hosts, self._world.expelled
        return all(host.member in named or host.name in expelled for host in hosts)

    def _keyed(self, peer: Peer) -> None:
        self._world.network.intact = False  # members that hear of it later drop some datagrams
        self._perform(peer)

    def lie(self, what: str, about: str, accuser: str) -> bool:
        """Tell all members one of the `LIES` about another; False if that one is unknown here."""
        peer, world = self._speaking(), self._world
        about, accuser = world.member_of(about), world.member_of(accuser)
        known, liar = peer._membership.get(about), peer._membership.identity
        if known is None or known.key == liar.key:  # with a cloned disk, both have one key
            return False
        self._disturb(Kind.SAY, f"lies: {what} {about} as {accuser}")
        world.network.intact = False  # members have to drop some of these datagrams
        record = known._replace(state=State.ALIVE, accuser="", refused=False, proof=b"")
        claim = LIES[what](record, liar, accuser)
        said_by = peer._membership.get(accuser)  # perhaps a clone of the liar, with its key
        if claim.state is State.FAILED and said_by is not None and said_by.key == liar.key:
            world.watch.verdicts.condemned(accuser, claim)
        for other in world.hosts:
            if other is not self._host:
                recipient = Recipient(other.address, other.member)
                peer._outbox.send(recipient, encode_claims([encode_claim(claim)]))
        self._perform(peer)
        return True

    def _speaking(self) -> Peer:
        peer = self._peer()
        if self._host.paused:
            raise SimError(f"{self.name} is paused: it says nothing")
        return peer

    @property
    def _clock(self) -> int:
        return self._host.clocks.monotonic()

    def _say(self, words: str) -> None:
        self._world.say(self._host, words)

    def _perform(self, peer: Peer) -> None:
        self._world.perform(self._host, peer, self._clock)

    def _disturb(self, kind: Kind, words: object = "") -> None:
        self._world.disturb(kind, self._host.index, payload=str(words).encode())

    def heard(self, topic: str | None = None) -> list[tuple[str, Any]]:
        """The events that this process got from all users, in order: (origin, payload)."""
        self._peer()
        return [
            (effect.origin, effect.payload)
            for effect in self._host.received
            if isinstance(effect, UserEvent) and topic in (None, effect.topic)
        ]

    def unheard(self) -> int:
        """How many events were reported to this process as lost."""
        self._peer()
        lost = (each for each in self._host.received if isinstance(each, UserEventsLost))
        return sum(effect.missed for effect in lost)

    # The faults of its process.

    def crash(self, power: bool = False) -> None:
        """End the process at once. With `power`, its host loses power too, and disk writes that
        were not synced yet are lost.
        """
        self._peer()
        world, host = self._world, self._host
        now, alone = world.queue.now, not power and world.well
        self._disturb(Kind.POWER_LOSS if power else Kind.CRASH)
        if alone:
            delay = nanoseconds(world.network.faults.delay, "delay")
            world.watch.departures.crashed(host, now, delay)
        host.powered = not power
        world.watch.ended(host, now)
        host.forget()
        if power:
            world.befell["writes lost"] += host.disk.lose_power(now)

    def restart(self, lose_disk: bool = False, disk: Snapshot | None = None) -> None:
        """Start the node again after it ended: from its disk, from an empty one, or from `disk`, a
        snapshot of this or another node.

        With a disk that is full or damaged it ends again at once; `trouble` says so.
        """
        host, world = self._host, self._world
        if host.running:
            raise SimError(f"{self.name} is running: only a node that crashed or left can restart")
        if disk is not None and not isinstance(disk, Snapshot):
            raise SimError(f"disk is what snapshot() returned, not {disk!r}")
        if lose_disk and disk is not None:
            raise SimError("a node restarts from an empty disk or from a snapshot, not from both")
        if not host.departed or lose_disk or disk is not None:
            world.calm = False  # a member that left and comes back is not a fault
        world.disturbed = world.queue.now
        if host.peer is not None:  # it is still leaving
            world.watch.ended(host, world.queue.now)
        host.forget()
        if lose_disk or disk is not None:
            world.watch.data.unsafe(host)
        if lose_disk:
            host.disk.wipe()
        if disk is not None:
            self._disturb(Kind.RESTORE, sorted(disk.records))
            host.disk.restore(disk)
        world.restart(host)

    def pause(self) -> None:
        """Pause the process; without effect when it is paused already."""
        self._peer()
        if not self._host.paused:
            self._disturb(Kind.PAUSE)
            self._host.paused = True
            self._host.due = None

    def resume(self) -> None:
        """Let a paused process go on; without effect when it is not paused."""
        self._peer()
        if self._host.paused:
            self._world.resume(self._host)

    def leave(self, handover: float = 0.0) -> None:
        """Let the node leave and end. It no longer runs from now on, though its last datagrams
        still go out. It waits up to `handover` seconds for another member to hold its data.
        """
        peer, world = self._peer(), self._world
        if self._host.paused:
            raise SimError(f"{self.name} is paused: resume it, then it can leave")
        world.say(self._host, "", Kind.LEAVE)
        wait = nanoseconds(handover, "handover")
        world.watch.departures.leaves(self._host, peer, self._clock + wait, calm=world.calm)
        world.watch.exemptions.leaves(self._host, world.queue.now)
        peer.leave(self._clock, handover=wait)
        self._host.running = False
        self._perform(peer)

    def skew(self, seconds: float) -> None:
        """Set the node's wall clock this far ahead of the true time; behind it, when negative."""
        self._peer()
        offset = round(finite(seconds, "a skew is a number of seconds") * SECOND)
        self._disturb(Kind.SKEW, offset)
        self._host.clocks.set_wall(offset)

    # The faults of its machine.

    def drift(self, rate: float) -> None:
        """Let both clocks gain this many seconds per second, or lose them when it is negative."""
        gained = drift(rate)
        self._disturb(Kind.DRIFT, gained)
        self._host.clocks.set_drift(gained)
        self._world.set_timer(self._host)  # its timer may be due sooner now

    def jump(self, seconds: float, monotonic: bool = False) -> None:
        """Move the wall clock by this much. With `monotonic`, move both clocks, forward only, as
        when a machine wakes from a suspension that it did not notice.
        """
        by = round(finite(seconds, "a jump is a number of seconds") * SECOND)
        if monotonic and by < 0:
            raise SimError(f"a monotonic clock never goes back, not by {seconds!r} s")
        self._disturb(Kind.JUMP, f"{by} {monotonic:d}")
        self._host.clocks.jump(by, monotonic=monotonic)
        if monotonic:
            self._world.watch.exemptions.slept(by)
        self._world.set_timer(self._host)

    def slow(self, seconds: float, inbox: int = INBOX_MAX) -> None:
        """Let the process need this long for every datagram and every timer; 0: no time.

        Its socket holds `inbox` datagrams meanwhile, and loses the others.
        """
        if type(inbox) is not int or inbox < 1:
            raise SimError(f"inbox is how many datagrams, from 1, not {inbox!r}")
        service = nanoseconds(seconds, "seconds")
        self._disturb(Kind.SLOW, f"{service} {inbox}")
        self._host.service, self._host.inbox_max = service, inbox

    def rebind(self, forwarded: bool = True) -> None:
        """Let a NAT give the node a new address, where its datagrams come from. Answers to the
        previous one are lost.

        Without `forwarded`, datagrams to the address that the node itself tells are lost too, so it
        can only be answered; until it is forwarded again, or `sim.heal()`.
        """
        if type(forwarded) is not bool:
            raise SimError(f"forwarded is true or false, not {forwarded!r}")
        self._world.rebind(self._host, forwarded=forwarded)

    def disk(self, **health: float) -> None:
        """Set how bad the disk is, until it is set again; the others are as usual.

        `sync`: seconds until a transaction is safe; `torn`: the probability that an unsynced one is
        lost with the power; `error`: that a sync fails; `capacity`: bytes that it holds, 0 for any
        number. A node whose disk fails, or is full, stops.
        """
        known = Health.__slots__
        for key in health:
            if key not in known:
                raise SimError(f"a disk has no {key!r}; it has {', '.join(known)}")
        worse = Health(**health)
        self._disturb(Kind.DISK, astuple(worse))
        self._host.disk.health = worse
        self._world.watch.data.unsafe(self._host)
        if not self._host.disk.is_healthy:
            self._world.watch.exemptions.disk_failed(self._host)

    def rot(self, records: int = 1) -> int:
        """Flip a bit in that many of the synced records; returns how many there were.

        The next process notices the damage and refuses to start, as a real node does.
        """
        world = self._world
        rotten = self._host.disk.rot(count(records), world.queue.now)
        self._disturb(Kind.ROT, rotten)
        world.befell["rotten"] += len(rotten)
        return len(rotten)

    def snapshot(self) -> Snapshot:
        """The content of the disk now, for a restart from an old disk or from a cloned one."""
        return Snapshot(self._host.disk.read(self._world.queue.now), self._host.disk)

    def swap(self, other: Handle) -> bool:
        """Exchange the disks of this node and another one, as volumes that are attached to other
        machines. False if one of them still runs, or has no data directory.

        Also False if only one of them has a configured name. The other one would take that name
        from the directory, and only an operator can resolve a conflict with a configured name.
        """
        mine, theirs, watch = self._host, other._host, self._world.watch
        if bool(mine.hostname) != bool(theirs.hostname):
            return False
        if any(host.peer is not None or not host.boots or host.diskless for host in (mine, theirs)):
            return False
        self._world.disturb(Kind.SWAP, mine.index, theirs.index)
        mine.disk, theirs.disk = theirs.disk, mine.disk
        watch.data.swapped(mine, theirs)
        watch.services.moved(mine.disk.identity, theirs.disk.identity)
        return True

    def _peer(self) -> Peer:
        peer = self._host.peer
        if peer is None or not self._host.running:
            ended = self._host.trouble or "it crashed or left"
            raise SimError(f"{self.name} does not run: {ended}; restart() brings it back")
        return peer
