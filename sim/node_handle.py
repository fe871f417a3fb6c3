"""The handle through which a scenario controls a single node: `sim["n3"]`.

Each action is recorded in the trace, and reported to the invariant checkers. The recorded
descriptions are part of the trace hash, so their wording cannot change.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import astuple
from datetime import timedelta
from functools import partial
from typing import Any

from coterie.crdt import NamedValues, Replicated
from coterie.crdt.core.unentered import warns_unless_entered
from coterie.gossip import (
    Peer,
    QueryAnswered,
    Statistics,
    TooManyEvents,
    UserEvent,
    UserEventsLost,
)
from coterie.gossip.coordination.elections import Candidacy
from coterie.gossip.coordination.quota_borrowing import Hit
from coterie.gossip.encryption.keyring import MAX_SECRETS
from coterie.gossip.member import Recipient, State
from coterie.gossip.wire.claims import encode_claim
from coterie.gossip.wire.messages import encode_claims
from coterie.gossip.wire.query_filter import where
from coterie.sim.applications import QueryBehavior
from coterie.sim.driver import Driver
from coterie.sim.environment.byzantine import LIES
from coterie.sim.environment.clocks import drift
from coterie.sim.environment.disk import Health, Snapshot, check_record_count
from coterie.sim.environment.event_queue import SECOND, check_seconds, nanoseconds
from coterie.sim.environment.host import DEFAULT_INBOX_CAPACITY, Host
from coterie.sim.environment.trace import Kind
from coterie.sim.environment.workers import Outcome, PlanWorker
from coterie.sim.errors import SimError
from coterie.sim.invariants.coordination import HITS_PER_WINDOW, rate_limit_key
from coterie.sim.sharded_client import ShardedClient


class Handle(NamedValues):
    """A simulated node: its data and membership view, and methods that inject faults.

    Reading data or members and injecting process faults require a running node, and raise
    `SimError` otherwise. A node runs from its start or restart until it crashes or leaves. A paused
    node counts as running and returns its state at the time of the pause, but methods that send
    messages raise `SimError`. Host faults (disk, clocks, CPU and address) can be injected at any
    time. Reading has no side effects, not even on the trace.
    """

    __slots__ = ("_driver", "_host")

    def __init__(self, world: Driver, host: Host) -> None:
        self._driver = world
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
        """Whether the node is running. Can be read at any time."""
        return self._host.running

    @property
    def trouble(self) -> str:
        """The error that stopped the node or prevented its start, or "". Readable at any time."""
        return self._host.exit_reason

    # Data, membership and messaging.

    def members(self) -> dict[str, str]:
        """Return the state of each member in this node's view, including the node itself."""
        return {member.name: member.state for member in self._peer().members()}

    def open_value[T: Replicated](self, name: str, kind: type[T]) -> T:
        """Return the live replicated value called `name`.

        Raises:
            CrdtError: `name` exists with a type other than `kind`.
        """
        return self._peer().open_value(name, kind)

    def names(self, prefix: str = "") -> dict[str, str]:
        """Return the type of each value at this node whose name starts with `prefix`."""
        return self._peer().names(prefix)

    @warns_unless_entered
    @contextmanager
    def batch(self) -> Iterator[None]:
        """Make the changes in a `with` block atomic.

        Remote nodes see either all of the changes or none. If the block raises an exception, the
        changes are discarded. Virtual time must not advance inside the block.
        """
        store = self._peer().store
        last_counter = store.context.last(store.replica)
        is_outermost = not store.in_batch
        with store.batch():
            yield
        if is_outermost:
            self._driver.checkers.data.batches.on_batch(self._host, store, last_counter)

    def drop(self, name: str) -> None:
        """Remove everything that this node has seen under `name`.

        Raises:
            KeyError: `name` does not exist.
        """
        with self.batch():
            self._peer().drop(name)

    def digest(self) -> str:
        """Return the hash of this node's entire replicated state."""
        return self._peer().digest()

    def statistics(self) -> Statistics:
        """Return the traffic counters of the current process."""
        return self._peer().statistics()

    def broadcast(self, topic: str, payload: Any = None) -> int:
        """Send a user event to all nodes.

        Returns:
            The event's sequence number, which restarts at 1 in each new process.

        Raises:
            ValueError: The payload is invalid or too large.
            TypeError: The payload has an unsupported type.
            SimError: Too many events were sent at the same time, or the node is paused.
        """
        peer = self._unpaused_peer()
        now = self._driver.queue.now
        try:
            number = peer.broadcast(topic, payload, self._clock)
        except TooManyEvents as error:
            raise SimError(f"{self.name}: {error}") from None
        self._record_action(f"{number} {topic} {payload!r}")
        self._driver.checkers.broadcasts.on_send(self._host, peer, number, topic, payload, now)
        self._perform_effects(peer)
        return number

    def query(
        self,
        topic: str,
        payload: Any = None,
        *,
        timeout: float | timedelta,
        only: Collection[str] = (),
        relays: int = 0,
        think: float | timedelta = 0.0,
        decline: bool = False,
        zone: str = "",
    ) -> int:
        """Send a query, which the simulated application on each node answers.

        Each response contains the responder's name, the query number and the topic. This method
        raises the same errors as `broadcast`.

        Args:
            topic: The topic of the query.
            payload: Plain data to send with the query.
            timeout: How long to collect responses, in seconds.
            only: The nodes to query. By default, all nodes are queried.
            relays: The number of members that also relay each response.
            think: How long each application takes to respond, in seconds.
            decline: Make each application decline the query instead of responding.
            zone: Query only the members whose `zone` tag matches this pattern.

        Returns:
            The query number, for use with `answers`.
        """
        peer = self._unpaused_peer()
        driver = self._driver
        host = self._host
        behavior = QueryBehavior(nanoseconds(think, "think"), decline)
        timeout_ns = nanoseconds(timeout, "timeout")
        if isinstance(only, str) and only:
            only = [only]
        names = tuple(map(driver.member_of, only))
        patterns = {"zone": zone} if zone else None
        query_filter = where(names=names, patterns=patterns) if names or zone else None
        try:
            number = peer.query(
                topic, payload, timeout_ns, self._clock, where=query_filter, relays=relays
            )
        except TooManyEvents as error:
            raise SimError(f"{self.name}: {error}") from None
        self._record_action(f"{number} {topic} {payload!r}?")
        driver.applications.query_behaviors[peer.name, number] = behavior
        driver.checkers.broadcasts.on_send(
            host, peer, number, topic, payload, driver.queue.now, names, is_filtered=bool(zone)
        )
        driver.checkers.queries.on_query_sent(host, number, self._clock + timeout_ns)
        self._perform_effects(peer)
        return number

    def answers(self, query: int) -> dict[str, Any]:
        """Return the responses received so far to this process's query `query`, by responder."""
        self._require_running()
        return {
            effect.responder: effect.payload
            for effect in self._host.received
            if isinstance(effect, QueryAnswered) and effect.query == query
        }

    @property
    def tags(self) -> dict[str, str]:
        """A copy of this member's tags. `set_tags` changes them."""
        return dict(self._peer().tags)

    def set_tags(self, tags: Mapping[str, str]) -> bool:
        """Replace this member's tags. Return False if the tags are unchanged."""
        peer = self._unpaused_peer()
        if peer.tags == dict(tags):
            return False
        self._record_action(f"has the tags {dict(sorted(tags.items()))!r}")
        peer.set_tags(tags, self._clock)
        self._driver.set_timer(self._host)
        return True

    # Presence, services, ownership, elections, rate limits and sharded maps.

    def arrive(self, topic: str, entry: str) -> bool:
        """Add `entry`, owned by this process, to the presence topic `topic`."""
        peer = self._unpaused_peer()
        self._record_action(f"{entry} arrives in {topic}")
        peer.components.presences.add(topic, entry)
        self._driver.checkers.coordination.on_entry_added(self._host, topic, entry)
        return True

    def depart(self, topic: str, entry: str) -> bool:
        """Remove a presence entry. Return False if this process has not added the entry."""
        peer = self._unpaused_peer()
        if not self._driver.checkers.coordination.remove_entry(self._host, topic, entry):
            return False
        self._record_action(f"{entry} departs from {topic}")
        peer.components.presences.remove(topic, entry)
        return True

    def present(self, topic: str) -> list[Any]:
        """Return the entries of a presence topic in this node's view."""
        return self._peer().components.presences.entries(topic)

    def offer(self, name: str) -> bool:
        """Register an instance of the service `name`, replacing this node's previous instance."""
        peer = self._unpaused_peer()
        record = self._driver.checkers.services.register(self._host, peer, name)
        self._record_action(f"offers {name} as {record.port}")
        peer.components.services.put(name, record)
        return True

    def withdraw(self, name: str) -> bool:
        """Deregister this node's instance of the service `name`. Return False if there is none."""
        peer = self._unpaused_peer()
        if not self._driver.checkers.services.deregister(self._host, peer, name):
            return False
        self._record_action(f"withdraws {name}")
        peer.components.services.delete(name)
        return True

    def offering(self, name: str) -> list[str]:
        """Return the nodes known to provide the service `name`, including recently failed nodes."""
        services = self._peer().components.services
        return sorted(instance.member for instance in services.find_instances(name))

    def owner(self, key: str) -> str | None:
        """Return the name of the node that owns `key` in this node's view."""
        return self._peer().components.ownership.owner(key)

    def stand(self, name: str, *, majority: bool = False) -> bool:
        """Become a candidate in the election `name`. Return False if already a candidate."""
        peer = self._unpaused_peer()
        candidacies = self._candidacies()
        if self._is_candidate(name):
            return False

        def on_change() -> None:
            if candidacies[name].is_leader:
                checker = self._driver.checkers.coordination
                now = self._driver.queue.now
                checker.on_elected(self._host, peer, candidacies[name], now)

        self._record_action(f"stands for {name}")
        candidacies[name] = peer.components.elections.campaign(
            name, self._clock, majority=majority, notify=on_change
        )
        self._perform_effects(peer)
        return True

    def _take_job(self, name: str) -> bool:
        """Ask for a job of the map `name`, and return whether there was one."""
        peer = self._unpaused_peer()
        is_taken = self._worker(peer, name).take(self._clock)
        self._perform_effects(peer)
        return is_taken

    def _finish_job(self, name: str, outcome: Outcome) -> bool:
        """End the oldest job that this process has taken, and return whether there was one."""
        return self._worker(self._unpaused_peer(), name).finish(outcome, self._clock)

    def _finish_job_batch(self, name: str) -> None:
        peer = self._unpaused_peer()
        self._worker(peer, name).finish_batch(self._clock)
        self._perform_effects(peer)

    def _worker(self, peer: Peer, name: str) -> PlanWorker:
        workers = self._host.workers
        if name not in workers or workers[name].peer is not peer:
            workers[name] = PlanWorker(peer, name)
        return workers[name]

    def resign(self, name: str) -> bool:
        """Withdraw from the election `name`. Return False if this process is not a candidate."""
        peer = self._unpaused_peer()
        if not self._is_candidate(name):
            return False
        self._record_action(f"resigns from {name}")
        peer.components.elections.resign(self._candidacies()[name])
        self._perform_effects(peer)
        return True

    def leader(self, name: str) -> str | None:
        """Return the leader of the election `name` in this node's view, or None."""
        leadership = self._peer().components.elections.leader(name)
        return None if leadership is None else leadership[0]

    def leads(self, name: str) -> bool:
        """Return whether this process believes that it is the leader of the election `name`."""
        self._require_running()
        return name in self._candidacies() and self._candidacies()[name].is_leader

    def _candidacies(self) -> dict[str, Candidacy]:
        """Return this process's latest candidacy in each election."""
        process = self._host.index, self._host.boots
        return self._driver.checkers.coordination.candidacies.setdefault(process, {})

    def _is_candidate(self, name: str) -> bool:
        return name in self._candidacies() and not self._candidacies()[name].end_reason

    def hit(
        self, name: str, n: int = 1, *, exact: bool = False, per: float | timedelta = 2.0
    ) -> bool:
        """Count `n` hits against the rate limit `name`, which allows ten hits per `per` seconds.

        Returns:
            Whether the hits were admitted immediately. An `exact` limit may have to contact remote
            nodes first, and then decides later.
        """
        peer = self._unpaused_peer()
        driver = self._driver
        host = self._host
        if type(n) is not int or n < 1:
            raise SimError(f"n must be a positive integer, got {n!r}")
        window_ns = nanoseconds(per, "per")
        checker = driver.checkers.limits
        limit = (name, window_ns)
        key = rate_limit_key(name)
        self._record_action(f"{n} uses of {name}")
        if not exact:
            rate_counters = peer.components.rate_counters
            is_admitted = rate_counters.add(key, window_ns, n, HITS_PER_WINDOW) is not None
            if is_admitted:
                checker.on_approximate_hits(
                    host, peer, limit, n, driver.queue.now, fault_free=driver.recorder.is_fault_free
                )
            return is_admitted
        hit: Hit | None = None

        def on_decided() -> None:
            if hit is not None and hit.admitted:
                checker.on_exact_hits(host, peer, limit, n, driver.queue.now)

        exact_limits = peer.components.exact_limits
        hit = exact_limits.hit(key, window_ns, HITS_PER_WINDOW, n, self._clock, on_decided)
        # The hit may have been decided synchronously, before `hit` was assigned.
        on_decided()
        self._perform_effects(peer)
        return hit.admitted is True

    def sharded(self, verb: str, key: str, ttl: float | timedelta | None = None) -> bool:
        """Perform `verb` ("put", "get", "list", "delete" or "increment") on a sharded map.

        Each put writes a unique number to `key`, which expires after `ttl` seconds if that is
        given. Only the invariant checkers see the results.
        """
        peer = self._unpaused_peer()
        self._record_action(f"{verb} {key}")
        client = ShardedClient(self._driver, self._host, key, nanoseconds(ttl or 0, "ttl"))
        peer.use_shards(partial(client.perform, verb), self._clock)
        self._perform_effects(peer)
        return True

    def force_leave(self, name: str) -> bool:
        """Force a suspected or failed member to leave. Return False if there is no such member."""
        peer = self._unpaused_peer()
        name = self._driver.member_of(name)
        was_forced = peer.force_leave(name, self._clock)
        if was_forced:
            self._driver.checkers.on_forced_leave(name)
            self._record_action(f"{name} is to be gone")
        # A rejected call also pushes the pending local writes.
        self._perform_effects(peer)
        return was_forced

    # Cluster secrets.

    def add_secret(self, secret: str) -> bool:
        """Add the secret called `secret` to the keyring. Any string can name a secret.

        Returns:
            False if the secret is already valid, if the keyring is full, or if this node does not
            know all members. Unknown members would have to rejoin.
        """
        peer = self._unpaused_peer()
        key = self._driver.operator.secret_of(secret)
        keys = peer.components.keys
        is_keyring_full = len(keys.ring.secrets) == MAX_SECRETS
        if key in keys.ring.secrets or is_keyring_full or not self._is_keyring_complete():
            return False
        self._record_action(f"adds the secret {secret}")
        keys.add(key, self._clock)
        self._after_keyring_change(peer)
        return True

    def remove_secret(self, secret: str) -> bool:
        """Remove the secret called `secret`. "first" names the initially configured secret.

        Returns:
            False if the secret is not valid, if it is the only secret, or if some running members
            do not have the remaining secrets yet. Also False while this node does not know all
            members, because the new keyring would lock out the unknown members.
        """
        peer = self._unpaused_peer()
        key = self._driver.operator.secret_of(secret)
        if not self._is_keyring_complete():
            return False
        keys = peer.components.keys
        if set(keys.ring.secrets) <= {key} or key not in keys.ring.secrets:
            return False
        if keys.unsynced_members():
            return False
        self._record_action(f"removes the secret {secret}")
        keys.remove(key, self._clock)
        self._after_keyring_change(peer)
        return True

    def expel(self, name: str, secret: str) -> bool:
        """Expel the member `name`, by making `secret` the only secret of all remaining members.

        The expelled process keeps running with its old secrets and data.

        Returns:
            False if `name` is this node, if the secret is already valid, or if this node does not
            know all members. Unknown members would be expelled too.
        """
        peer = self._unpaused_peer()
        key = self._driver.operator.secret_of(secret)
        keys = peer.components.keys
        if name == self.name or key in keys.ring.secrets or not self._is_keyring_complete():
            return False
        self._record_fault(Kind.SAY, f"expels {name} with the secret {secret}")
        self._driver.operator.expelled.add(name)
        self._driver.checkers.sharding.connectivity.expelled.add(name)
        self._driver.checkers.on_forced_leave(self._driver.member_of(name))
        keys.expel([self._driver.member_of(name)], key, self._clock)
        self._after_keyring_change(peer)
        return True

    def _is_keyring_complete(self) -> bool:
        """Return whether a keyring from this node would list every member that is not expelled.

        A keyring omits members that this node does not know, or that were forced to leave.
        """
        keys = self._peer().components.keys
        listed = {claim.name for claim in keys._all_claims() if keys._should_list(claim)}
        hosts = self._driver.hosts
        expelled = self._driver.operator.expelled
        return all(host.member in listed or host.name in expelled for host in hosts)

    def _after_keyring_change(self, peer: Peer) -> None:
        # Members that learn of the change late will drop some datagrams.
        self._driver.network.is_intact = False
        self._perform_effects(peer)

    def lie(self, what: str, about: str, accuser: str) -> bool:
        """Send a forged claim to all members, as a Byzantine member would.

        Args:
            what: The name of a lie in `LIES`.
            about: The victim.
            accuser: The member in whose name an accusation is made.

        Returns:
            False if this node does not know the victim, or has the same key as the victim.
        """
        peer = self._unpaused_peer()
        driver = self._driver
        about = driver.member_of(about)
        accuser = driver.member_of(accuser)
        victim = peer.components.membership.get(about)
        liar = peer.components.membership.identity
        # After a disk is cloned, the liar and the victim may have the same key.
        if victim is None or victim.key == liar.key:
            return False
        self._record_fault(Kind.SAY, f"lies: {what} {about} as {accuser}")
        # Members are expected to drop some of these datagrams.
        driver.network.is_intact = False
        record = victim._replace(state=State.ALIVE, accuser="", refused=False, proof=b"")
        driver.checkers.keys.lied_about.add((victim.key, victim.epoch))
        claim = LIES[what](record, liar, accuser)
        # The accuser may be a clone of the liar, in which case the signature is valid.
        accuser_claim = peer.components.membership.get(accuser)
        if accuser_claim is not None and accuser_claim.key == liar.key:
            driver.checkers.suspicions.on_false_accusation(accuser, claim)
        for other in driver.hosts:
            if other is not self._host:
                recipient = Recipient(other.address, other.member)
                peer.components.outbox.send(recipient, encode_claims([encode_claim(claim)]))
        self._perform_effects(peer)
        return True

    def heard(self, topic: str | None = None) -> list[tuple[str, Any]]:
        """Return the user events that this process has received, in order, as (origin, payload).

        If `topic` is given, return only the events with that topic.
        """
        self._require_running()
        return [
            (effect.origin, effect.payload)
            for effect in self._host.received
            if isinstance(effect, UserEvent) and topic in (None, effect.topic)
        ]

    def unheard(self) -> int:
        """Return the number of user events that were reported to this process as lost."""
        self._require_running()
        received = self._host.received
        return sum(effect.missed for effect in received if isinstance(effect, UserEventsLost))

    # Process faults.

    def crash(self, power: bool = False) -> None:
        """Kill the process immediately.

        Args:
            power: Also cut the host's power, which loses unsynced disk writes.
        """
        self._require_running()
        driver = self._driver
        host = self._host
        now = driver.queue.now
        is_only_fault = not power and driver.recorder.is_undisturbed
        self._record_fault(Kind.POWER_LOSS if power else Kind.CRASH)
        if is_only_fault:
            delay = nanoseconds(driver.network.faults.delay, "delay")
            driver.checkers.departures.on_crash(host, now, delay)
        host.powered = not power
        driver.checkers.on_exit(host, driver.network, now)
        host.reset_process_state()
        if power:
            driver.fault_counts["writes lost"] += host.disk.lose_power(now)

    def restart(self, lose_disk: bool = False, disk: Snapshot | None = None) -> None:
        """Start a new process after the node has crashed or left.

        By default, the process recovers from the host's disk. If the disk is full or corrupt, the
        process exits immediately and `trouble` gives the reason.

        Args:
            lose_disk: Start from an empty disk.
            disk: Start from this snapshot, which may come from any node.

        Raises:
            SimError: The node is running, or both `lose_disk` and `disk` were given.
        """
        host = self._host
        driver = self._driver
        if host.running:
            raise SimError(f"{self.name} is running: it must crash or leave before it can restart")
        if disk is not None and not isinstance(disk, Snapshot):
            raise SimError(f"disk must be the result of snapshot(), got {disk!r}")
        if lose_disk and disk is not None:
            raise SimError("cannot restart with both lose_disk and a snapshot")
        # Rejoining with the same disk after a graceful leave is not a fault.
        if not host.departed or lose_disk or disk is not None:
            driver.recorder.is_fault_free = False
        driver.recorder.last_fault_at = driver.queue.now
        if host.peer is not None:  # The previous process is still leaving.
            driver.checkers.on_exit(host, driver.network, driver.queue.now)
        host.reset_process_state()
        if lose_disk or disk is not None:
            driver.checkers.data.allow_data_loss(host)
        if lose_disk:
            host.disk.wipe()
        if disk is not None:
            self._record_fault(Kind.RESTORE, sorted(disk.records))
            host.disk.restore(disk)
        driver.restart(host)

    def pause(self) -> None:
        """Pause the process. Has no effect if the process is already paused."""
        self._require_running()
        if not self._host.paused:
            self._record_fault(Kind.PAUSE)
            self._driver.checkers.data.on_pause(self._host, self._driver.queue.now)
            self._host.paused = True
            self._host.timer_due = None

    def resume(self) -> None:
        """Resume the process. Has no effect if the process is not paused."""
        self._require_running()
        if self._host.paused:
            self._driver.resume(self._host)

    def leave(self, handover: float | timedelta = 0.0) -> None:
        """Leave the cluster gracefully and exit.

        The node stops counting as running immediately, although it still sends its last datagrams.

        Args:
            handover: The maximum time to wait for another member to receive this node's data, in
                seconds.

        Raises:
            SimError: The node is paused or not running.
        """
        peer = self._peer()
        driver = self._driver
        if self._host.paused:
            raise SimError(f"{self.name} cannot leave while it is paused; call resume() first")
        driver.recorder.record_action(self._host, "", Kind.LEAVE)
        handover_ns = nanoseconds(handover, "handover")
        deadline = self._clock + handover_ns
        driver.checkers.departures.on_leave(
            self._host,
            peer,
            deadline,
            fault_free=driver.recorder.is_fault_free,
            has_handover=bool(handover_ns),
            has_silent_hosts=bool(driver.network.faults.silent),
        )
        driver.checkers.exemptions.on_leave(self._host, driver.queue.now)
        driver.checkers.sharding.durability.on_leave(self._host)
        peer.leave(self._clock, handover=handover_ns)
        self._host.running = False
        self._perform_effects(peer)

    def skew(self, seconds: float | timedelta) -> None:
        """Set the wall clock `seconds` ahead of the true time, or behind it if negative."""
        self._require_running()
        offset = round(check_seconds(seconds, "skew") * SECOND)
        self._record_fault(Kind.SKEW, offset)
        self._host.clocks.set_wall(offset)

    # Host faults.

    def drift(self, rate: float) -> None:
        """Make both clocks gain `rate` seconds per second. A negative rate slows the clocks."""
        rate_ns = drift(rate)
        self._record_fault(Kind.DRIFT, rate_ns)
        self._host.clocks.set_drift(rate_ns)
        # A faster clock reaches the timer's deadline sooner.
        self._driver.set_timer(self._host)

    def jump(self, seconds: float | timedelta, monotonic: bool = False) -> None:
        """Move the wall clock forward by `seconds`, or backward if negative.

        Args:
            seconds: The size of the jump.
            monotonic: Also move the monotonic clock, as when a host wakes from a suspend that the
                process did not notice. `seconds` must not be negative.
        """
        offset = round(check_seconds(seconds, "jump") * SECOND)
        if monotonic and offset < 0:
            raise SimError(f"a monotonic clock cannot go backward, got a jump of {seconds!r} s")
        self._record_fault(Kind.JUMP, f"{offset} {monotonic:d}")
        self._host.clocks.jump(offset, monotonic=monotonic)
        if monotonic:
            self._driver.checkers.exemptions.clocks.on_suspend(offset)
        self._driver.set_timer(self._host)

    def slow(self, seconds: float | timedelta, inbox: int = DEFAULT_INBOX_CAPACITY) -> None:
        """Make the process take `seconds` to handle each datagram and each timer.

        Args:
            seconds: The processing time per event. Zero restores normal speed.
            inbox: The number of datagrams that the socket buffers. Excess datagrams are dropped.
        """
        if type(inbox) is not int or inbox < 1:
            raise SimError(f"inbox must be a positive integer, got {inbox!r}")
        service_time_ns = nanoseconds(seconds, "seconds")
        self._record_fault(Kind.SLOW, f"{service_time_ns} {inbox}")
        self._host.service_time_ns = service_time_ns
        self._host.inbox_capacity = inbox

    def rebind(self, forwarded: bool = True) -> None:
        """Give the node a new source address, as when a NAT mapping changes.

        Replies to the previous address are lost.

        Args:
            forwarded: If false, datagrams to the node's advertised address are lost too, so the
                node receives only replies. This lasts until a rebind with `forwarded=True`, or
                until `sim.heal()`.
        """
        if type(forwarded) is not bool:
            raise SimError(f"forwarded must be true or false, got {forwarded!r}")
        self._driver.transit.rebind(self._host, forwarded=forwarded)

    def disk(self, **health: float | timedelta) -> None:
        """Replace the disk's fault settings. Omitted settings revert to their defaults.

        A node stops when its disk fails or is full. The settings are:

        * `sync`: seconds until a transaction is durable.
        * `torn`: the probability that a power loss discards an unsynced transaction.
        * `error`: the probability that a sync fails.
        * `capacity`: the size of the disk in bytes, or 0 for unlimited.

        Raises:
            SimError: A setting is unknown or out of range.
        """
        known = Health.__slots__
        for key in health:
            if key not in known:
                raise SimError(f"unknown disk setting {key!r}; expected one of {', '.join(known)}")
        if isinstance(sync := health.get("sync"), timedelta):
            health["sync"] = sync.total_seconds()
        settings = Health(**health)  # type: ignore[arg-type]  # `Health` validates the values.
        self._record_fault(Kind.DISK, astuple(settings))
        self._host.disk.health = settings
        self._driver.checkers.data.allow_data_loss(self._host)
        if not self._host.disk.is_healthy:
            self._driver.checkers.exemptions.on_disk_fault(self._host)

    def rot(self, records: int = 1) -> int:
        """Flip one bit in each of up to `records` synced records.

        Like a real node, the next process detects the corruption and refuses to start.

        Returns:
            The number of records that were corrupted.
        """
        driver = self._driver
        corrupted_keys = self._host.disk.rot(check_record_count(records), driver.queue.now)
        self._record_fault(Kind.ROT, corrupted_keys)
        driver.fault_counts["rotten"] += len(corrupted_keys)
        return len(corrupted_keys)

    def snapshot(self) -> Snapshot:
        """Return a copy of the disk, for use with `restart` as an old or cloned disk."""
        return Snapshot(self._host.disk.read(self._driver.queue.now), self._host.disk)

    def swap(self, other: Handle) -> bool:
        """Exchange disks with `other`, as when volumes are attached to different hosts.

        Returns:
            False if either node still has a process or has no data directory. Also False if exactly
            one of the nodes has a configured name: the unnamed node would adopt that name from the
            directory, and only an operator can resolve a conflict with a configured name.
        """
        host_a = self._host
        host_b = other._host
        checkers = self._driver.checkers
        if bool(host_a.hostname) != bool(host_b.hostname):
            return False
        for host in (host_a, host_b):
            if host.peer is not None or not host.boots or host.diskless:
                return False
        self._driver.recorder.disturb(Kind.SWAP, host_a.index, host_b.index)
        host_a.disk, host_b.disk = host_b.disk, host_a.disk
        checkers.data.on_disks_swapped(host_a, host_b)
        checkers.services.on_directories_moved(host_a.disk.identity, host_b.disk.identity)
        return True

    # Access to the process. The plan steps in `maintenance.py` and its siblings use these too.

    def _require_running(self) -> None:
        if not self._host.running:
            reason = self._host.exit_reason or "it crashed or left"
            raise SimError(f"{self.name} is not running: {reason}; call restart() to start it")

    def _peer(self) -> Peer:
        self._require_running()
        return self._host.process

    def _unpaused_peer(self) -> Peer:
        peer = self._peer()
        if self._host.paused:
            raise SimError(f"{self.name} cannot send while it is paused")
        return peer

    @property
    def _clock(self) -> int:
        return self._host.clocks.monotonic()

    def _record_action(self, description: str) -> None:
        self._driver.recorder.record_action(self._host, description)

    def _perform_effects(self, peer: Peer) -> None:
        self._driver.perform(self._host, peer, self._clock)

    def _record_fault(self, kind: Kind, payload: object = "") -> None:
        self._driver.recorder.disturb(kind, self._host.index, payload=str(payload).encode())
