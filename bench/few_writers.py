"""Measures the events of a large cluster in which all members have a service record and five write.

The members are bare peers (`bare_peers.py`). The events of one member are measured at the largest
size, where a formation would take too much CPU time. The member tables and the service records of
that cluster are therefore copied into each peer. The events of many members are measured in a
smaller cluster, which forms by gossip. Every measured event uses the real protocol, and raises
`OutcomeError` unless all members end with the right members, services and values.
"""

import gc
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from coterie.bench.bare_peers import Host, Network, OutcomeError
from coterie.bench.measure import Measurement, Progress, summarize
from coterie.crdt import HybridClock, Store
from coterie.gossip import Peer
from coterie.gossip.coordination.services import ServiceRecord
from coterie.gossip.member import State
from coterie.gossip.timing import MILLISECOND, SECOND

COPIED_SIZE = 100
FULL_COPIED_SIZE = 1_000

FORMED_SIZE = 50
FULL_FORMED_SIZE = 400

WRITERS = 5
"""The number of members that write. The writers are also the seeds, and never stop."""

WRITE_INTERVAL_NS = SECOND
"""The time between two writes of one writer."""

FORMATION_NS = 10 * SECOND
"""The period over which the members of a new cluster start."""

RESTARTED_FRACTION = 0.02

QUIET_NS = 45 * SECOND
"""How long a new cluster rests, so that a baseline replaces the context entries of its records."""

AFTERMATH_NS = 2 * SECOND
"""How long a measurement continues after all members know of its event, to include the gossip."""

WRITE_AFTERMATH_NS = 100 * MILLISECOND
"""The same for a write, which causes only acks. A longer time would mostly measure the probes."""

COPY_MESSAGE_BYTES = 2**20
"""Large enough for all records, because each further message would repeat the whole context."""

SERVICE = ServiceRecord("web", 80, "", [], {}, 1, None, [], {})


def has_count(host: Host, count: int) -> bool:
    """Return whether the member on `host` lists `count` running members, and no suspect."""
    membership = host.peer.components.membership
    return len(membership) == count and not membership.suspicions


class Fleet(Network):
    """A network whose first hosts take turns to write."""

    median_known_at: int | None = None
    """When half of the members knew of the current event, if the event measures that."""

    def __init__(self, size: int, seed: int = 1) -> None:
        super().__init__(size, seed)
        self.writers = self.hosts[:WRITERS]
        self.writes = 0
        self.written: dict[str, int] = {}
        """The latest value of each writer, whose name is the key."""
        self.next_write_at: int | None = None
        """The time of the next periodic write, or None before `start_writers`."""

    def run_until(self, end: int) -> None:
        while self.next_write_at is not None and self.next_write_at <= end:
            super().run_until(self.next_write_at)
            self.next_write_at += WRITE_INTERVAL_NS // WRITERS
            self.write(self.writers[self.writes % WRITERS])
        super().run_until(end)

    def start_writers(self) -> None:
        """Begin the periodic writes, so that each whole second from now has one per writer."""
        self.next_write_at = self.now + WRITE_INTERVAL_NS // WRITERS // 2

    def write(self, writer: Host) -> None:
        self.writes += 1
        self.written[writer.name] = self.writes
        self.call(writer, lambda peer: peer.map("values").update({writer.name: self.writes}))

    def join(self, host: Host) -> None:
        """Start a member on `host`, and register its service as soon as the member is ready."""
        self.start(host, self.writers)
        self.wait_for([host], is_ready, "become ready")
        self.call(host, register_service)

    def leave(self, host: Host) -> None:
        """Let the member on `host` leave, and wait until it has exited."""
        self.call(host, lambda peer: peer.leave(self.now))
        self.wait_for([host], lambda host: host.running is None, "exit")

    def wait_for_state(self, subject: Host, state: State) -> None:
        """Wait until all running members list `subject` in `state`."""

        def lists_state(host: Host) -> bool:
            claim = host.peer.components.membership.get(subject.name)
            return claim is not None and claim.state is state

        goal = f"list {subject.name} as {state.name.lower()}"
        self.wait_for(self.running_hosts(), lists_state, goal)

    def wait_for_service(self, provider: Host) -> None:
        """Wait until all running members have the record that `provider` has just written."""
        context = provider.peer.context()

        def has_record(host: Host) -> bool:
            return host.peer.store.context.covers(context)

        self.wait_for(self.running_hosts(), has_record, f"have the record of {provider.name}")

    def wait_for_members(self, hosts: Sequence[Host]) -> None:
        """Wait until each of `hosts` lists as many running members as there are `hosts`."""
        goal = f"list {len(hosts)} members and no suspect"
        self.wait_for(hosts, lambda host: has_count(host, len(hosts)), goal)

    def wait_for_values(self) -> None:
        """Wait until all running members have the values written so far, or later values."""
        expected = dict(self.written)

        def has_values(host: Host) -> bool:
            values = host.peer.map("values")
            return all(values.get(key, 0) >= value for key, value in expected.items())

        self.wait_for(self.running_hosts(), has_values, "have the latest values")

    def verify(self, hosts: Sequence[Host]) -> None:
        """Check that `hosts` list exactly each other as alive, and have each other's services.

        Raises:
            OutcomeError: A member has a different view.
        """
        # After a healed partition, stale accusations can still cause brief suspicions.
        self.wait_for_members(hosts)
        expected = {host.name for host in hosts}
        for host in hosts:
            claims = host.peer.components.membership.claims()
            alive = {claim.name for claim in claims if claim.state is State.ALIVE}
            if alive != expected:
                raise OutcomeError(f"{host.name} has the wrong state for {alive ^ expected}")
        # Decoding every record on every member would take longer than most events. Members with
        # the same data and the same member table have the same catalog.
        host_by_digest = {host.peer.digest(): host for host in hosts}
        for host in host_by_digest.values():
            instances = host.peer.components.services.find_instances(SERVICE.name)
            if lacking := expected - {instance.member for instance in instances}:
                raise OutcomeError(f"{host.name} lacks the services of {lacking}")


def is_ready(host: Host) -> bool:
    return host.peer.readiness.ready


def has_ended_gossip(host: Host) -> bool:
    return not host.peer.components.membership.rumors


def register_service(peer: Peer) -> None:
    peer.components.services.put(SERVICE.name, SERVICE)


# The cases.


def measure_one_member(progress: Progress, *, full: bool) -> Iterator[Measurement]:
    """Measure a write, a leave, a join and a crash in a cluster with copied tables."""
    fleet = Fleet(FULL_COPIED_SIZE if full else COPIED_SIZE)
    writer = fleet.writers[0]
    restarted = fleet.hosts[-1]
    crashed = fleet.hosts[-2]
    progress(f"copying the tables of {len(fleet.hosts)} members")
    with without_garbage_collection():
        copy_cluster(fleet)
        fleet.run(QUIET_NS)
        # A writer's first write also exchanges keys and contexts with every member.
        for host in fleet.writers:
            fleet.write(host)
        fleet.run(AFTERMATH_NS)

        measure = partial(measure_event, progress, fleet)
        yield from measure("write", partial(write, fleet, writer), writer, WRITE_AFTERMATH_NS)
        fleet.start_writers()
        yield from measure("steady second", None, writer, SECOND)
        yield from measure("leave", partial(leave, fleet, restarted), restarted)
        yield from measure("join", partial(join, fleet, restarted), restarted)
        yield from measure("crash", partial(crash, fleet, crashed))


def measure_many_members(progress: Progress, *, full: bool) -> Iterator[Measurement]:
    """Measure a formation, a rolling restart, a partition and its healing."""
    fleet = Fleet(FULL_FORMED_SIZE if full else FORMED_SIZE)
    measure = partial(measure_event, progress, fleet)
    with without_garbage_collection():
        yield from measure("formation", partial(form, fleet))
        fleet.run(QUIET_NS)
        fleet.wait_for(fleet.hosts, has_ended_gossip, "end its gossip about the joins")
        fleet.start_writers()
        fleet.run(AFTERMATH_NS)
        yield from measure("rolling restart", partial(restart_some, fleet))
        yield from measure("partition", partial(partition, fleet))
        yield from measure("healing", partial(heal, fleet))


def measure_event(
    progress: Progress,
    fleet: Fleet,
    name: str,
    event: Callable[[], None] | None,
    subject: Host | None = None,
    aftermath: int = AFTERMATH_NS,
) -> list[Measurement]:
    """Run `event`, verify its outcome, and return its duration and its cost.

    Args:
        event: Returns when all members know of the event. None measures only the steady work.
        subject: A member whose own cost is also reported.
        aftermath: How long the measurement continues after the event, in nanoseconds.
    """
    size = len(fleet.hosts)
    progress(f"{name}, {size} members")
    rows = []

    def add_row(metric: str, value: float, unit: str) -> None:
        label = f"{name}: {metric}, {size} members with few writers"
        rows.append(summarize("replication", label, [value], unit))

    for host in fleet.hosts:
        host.bytes_sent = 0
    fleet.false_failures = 0
    fleet.timed_host = subject
    fleet.timed_cpu_seconds = 0.0
    fleet.median_known_at = None
    began = fleet.now
    cpu_before = time.process_time()
    if event is not None:
        event()
        add_row("time until known", (fleet.now - began) / SECOND, "s")
    if fleet.median_known_at is not None:
        add_row(
            "time until known to the median member", (fleet.median_known_at - began) / SECOND, "s"
        )
    fleet.run(aftermath)
    add_row("CPU per member", 1e3 * (time.process_time() - cpu_before) / size, "ms")
    add_row("traffic per member", sum(host.bytes_sent for host in fleet.hosts) / size, "B")
    if subject is not None:
        add_row("CPU of that member", 1e3 * fleet.timed_cpu_seconds, "ms")
        add_row("traffic of that member", subject.bytes_sent, "B")
    add_row("false failures", fleet.false_failures, "events")

    running = fleet.running_hosts()
    for side in {host.side for host in running}:
        fleet.verify([host for host in running if host.side == side])
    return rows


@contextmanager
def without_garbage_collection() -> Iterator[None]:
    """Disable the cycle collector, which would scan the objects of all members in each pass."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


# The events. Each function returns when all members know of its event.


def write(fleet: Fleet, writer: Host) -> None:
    fleet.write(writer)
    fleet.wait_for_values()


def leave(fleet: Fleet, host: Host) -> None:
    fleet.leave(host)
    fleet.wait_for_state(host, State.LEFT)
    fleet.wait_for_values()


def join(fleet: Fleet, host: Host) -> None:
    fleet.join(host)
    fleet.wait_for_service(host)
    fleet.wait_for_state(host, State.ALIVE)
    fleet.wait_for_values()


def crash(fleet: Fleet, host: Host) -> None:
    host.running = None
    fleet.wait_for_state(host, State.FAILED)
    fleet.wait_for_values()


def form(fleet: Fleet) -> None:
    """Start the members at even intervals. Each member registers its service when it starts."""
    founder = fleet.hosts[0]
    for host in fleet.hosts:
        fleet.start(host, [] if host is founder else [founder])
        fleet.call(host, register_service)
        fleet.run(FORMATION_NS // len(fleet.hosts))
    fleet.wait_for(fleet.hosts, is_ready, "become ready")
    fleet.wait_for_members(fleet.hosts)
    fleet.wait_for(
        fleet.hosts,
        lambda host: host.peer.digest() == founder.peer.digest(),
        f"have the same data as {founder.name}",
    )


def restart_some(fleet: Fleet) -> None:
    """Restart one member after another. The next member leaves when its predecessor is ready."""
    count = max(1, round(RESTARTED_FRACTION * len(fleet.hosts)))
    restarted = fleet.hosts[-count:]
    for host in restarted:
        fleet.leave(host)
        fleet.join(host)
    fleet.wait_for_service(restarted[-1])
    fleet.wait_for_members(fleet.hosts)
    fleet.wait_for_values()


def partition(fleet: Fleet) -> None:
    """Split the cluster into halves, with writers on both sides."""
    for index, host in enumerate(fleet.hosts):
        host.side = index % 2
    sides = fleet.hosts[0::2], fleet.hosts[1::2]
    sizes = {host.name: len(side) for side in sides for host in side}

    def is_known_to_half(_: Host) -> bool:
        informed = (has_count(host, sizes[host.name]) for host in fleet.hosts)
        return 2 * sum(informed) >= len(fleet.hosts)

    fleet.wait_for(fleet.hosts[:1], is_known_to_half, "know of the split, like half of the members")
    fleet.median_known_at = fleet.now
    for side in sides:
        fleet.wait_for_members(side)


def heal(fleet: Fleet) -> None:
    for host in fleet.hosts:
        host.side = 0
    fleet.wait_for_values()
    fleet.wait_for_members(fleet.hosts)


# A cluster without a formation.


def copy_cluster(fleet: Fleet) -> None:
    """Start all members, and give each member the state that a formation would leave."""
    records = Store("records", HybridClock())

    def register_and_collect(peer: Peer) -> None:
        register_service(peer)
        # The next flush of a member without peers may truncate its log.
        merge_updates(records, encode_updates(peer.store))

    for host in fleet.hosts:
        fleet.start(host)
        fleet.call(host, register_and_collect)
    fleet.run(50 * MILLISECOND)
    messages = encode_updates(records)
    claims = [host.peer.components.membership.me for host in fleet.hosts]

    def copy_state(peer: Peer) -> None:
        merge_updates(peer.store, messages)
        # The protocol would repair an incomplete copy, but far too slowly for a large cluster.
        assert peer.store.context.count_dots() == len(claims), "the copy lacks records"
        components = peer.components
        # A member that has caught up would count its table after each claim.
        has_caught_up = components.shared.has_caught_up
        components.shared.has_caught_up = False
        for claim in claims:
            if claim.name != peer.name:
                components.membership.apply(claim, fleet.now, second_hand=True)
        components.shared.has_caught_up = has_caught_up
        components.readiness_check.on_member_running()
        # Record what a whole cycle of probes would show: all members have the same context.
        replication = components.replication
        data_hash = replication.hash()
        for claim in components.membership.others():
            replication.contexts.on_hash(claim, claim.epoch, data_hash, data_hash, fleet.now)

    for host in fleet.hosts:
        fleet.call(host, copy_state)


def encode_updates(store: Store) -> list[bytes]:
    """Return messages with the updates in the log of `store`, which has one update per key."""
    keys = {}
    for replica, log in store.log.items():
        for number, key in log.items():
            keys[key] = ((replica, number, number),)
    return [message for _, message in store.encode_messages(keys, COPY_MESSAGE_BYTES)]


def merge_updates(store: Store, messages: Sequence[bytes]) -> None:
    for message in messages:
        store.join(store.decode(message))
