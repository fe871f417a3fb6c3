"""Liveness: once a majority is healed, it has to agree again.

At the end of a plan with `settle`, a core of the nodes is drawn from the seed: a majority, or all
nodes, but without those that an operator has expelled. The core is healed: links, disks, clocks,
processes. The other nodes are cut off from it for good, and no user writes any more. The core then
has `settle` seconds to agree about its members, its secrets and its data. If it does not, the
violation lists what is missing.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict

from coterie.crdt import CausalContext
from coterie.gossip import Peer
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.environment.link import QUEUE, SLOW_DELAY
from coterie.sim.environment.network import Faults
from coterie.sim.environment.random_streams import stream
from coterie.sim.invariants.catalog import invariant_of
from coterie.sim.invariants.encryption import QUIET_DATAGRAMS
from coterie.sim.simulation import Simulation

POLL_SECONDS = 0.5
"""Virtual seconds between two checks. A check costs the square of the members."""

REST_INTERVALS = 12
"""Probe intervals in which the last news of a core spreads, and as many in which its datagrams are
counted."""

WORDS_MAX = 5
"""Missing things that a message lists."""


def settle(sim: Simulation, seconds: float) -> list[str]:
    """Heal a core and let it agree; returns the names of its nodes.

    `InvariantViolation` when it does not agree in time.
    """
    core = healed(sim)
    if not core:
        return core  # operators have expelled all of it
    end = sim.now + seconds
    while (waits := next(waiting(sim, core), None)) is not None and sim.now < end:
        sim.run(min(POLL_SECONDS, end - sim.now))
        if sim.found():
            raise sim.found()[0]
    sim._world.watch.report.checked("live")
    if waits is not None:
        sim.broke(invariant_of("live"), waits.partition(" ")[0], told(sim, core, seconds))
    rest(sim, core)
    hosts = [host for host in sim._world.hosts if host.name in core and host.running]
    sim._world.watch.oracle.settled(hosts, sim._world.queue.now)
    if len(hosts) == len(sim.nodes):
        check_rights(sim, hosts)
    return core


def check_rights(sim: Simulation, hosts: Sequence[Host]) -> None:
    """Check that all rights of bounded counters are back in a cluster that is complete again.

    Where the guarantees leave rights to an operator, the operator collects them first.
    """
    watch = sim._world.watch
    stranded = next(watch.oracle.stranded_rights(hosts), None)
    if stranded is not None and watch.exemptions.rights_need_an_operator():
        host = hosts[0]
        host.process.take_rights(host.clocks.monotonic())
        sim._world.perform(host, host.process, host.clocks.monotonic())
        sim.run(REST_INTERVALS)
        stranded = next(watch.oracle.stranded_rights(hosts), None)
    if stranded is not None:
        sim.broke(invariant_of("rights"), hosts[0].name, stranded)


def rest(sim: Simulation, core: Sequence[str]) -> None:
    """Leave a core that agrees alone for a while: it has to become quiet."""
    peers = [peer for _, peer in _peers(sim, core)]
    timing = peers[0]._timing
    pause = REST_INTERVALS * max(timing.probe_interval, timing.gossip_interval) / SECOND
    keys = [peer._channel.pairs.public for peer in peers]
    sim.run(pause + under_way(sim._world.network.faults))
    before = sum(peer.statistics().datagrams_sent for peer in peers)
    sim.run(pause)
    sent = sum(peer.statistics().datagrams_sent for peer in peers) - before
    often = min(timing.probe_interval, timing.reconnect_interval) / SECOND
    # Copies of shards that wait for a member that is cut off are asked about again.
    is_idle = not any(peer.shards.placement.lacking() for peer in peers)
    # A plan can shorten the lifetime of session keys, and a new key is announced to all members.
    is_idle &= keys == [peer._channel.pairs.public for peer in peers]
    sim._world.watch.report.checks["quiet"] += is_idle
    if is_idle and sent > QUIET_DATAGRAMS * len(peers) * (1 + pause / often):
        detail = f"{sent} datagrams of {len(peers)} members in {pause:g} s"
        sim.broke(invariant_of("quiet"), core[0], detail)


def under_way(faults: Faults) -> float:
    """The most seconds that a datagram may still need when the network is healed: a member answers
    old datagrams too.
    """
    queued = (faults.queue or QUEUE) / faults.bandwidth if faults.bandwidth else 0.0
    return queued + (faults.slow_delay or SLOW_DELAY / SECOND if faults.slow else 0.0)


def told(sim: Simulation, core: Collection[str], seconds: float) -> str:
    """What is missing until the core agrees, in words."""
    waits = list(waiting(sim, core))
    more = [f"and {len(waits) - WORDS_MAX} more"] if len(waits) > WORDS_MAX else []
    cluster = f"{seconds:g} s after {', '.join(core)} were healed"
    return "; ".join([cluster, *waits[:WORDS_MAX], *more])


def healed(sim: Simulation) -> list[str]:
    """Draw a core, heal it, and cut off the other nodes for good; returns the names of the core."""
    random = stream(sim.seed, "core")
    names = [node.name for node in sim.nodes]
    size = random.choice([len(names), random.randint(len(names) // 2 + 1, len(names))])
    core = set(random.sample(names, size)) - sim._world.expelled
    sim.heal()
    for name in sorted(core):
        repair(sim, name)
    if not connected(sim, core) and "n0" not in {*core, *sim._world.expelled}:
        core.add("n0")  # the only address that every node was given
        repair(sim, "n0")
    perfect = asdict(Faults())
    for a in sorted(core):
        for b in sorted(core - {a}):
            sim.link(a, b, **perfect)
    if len(core) < len(names):
        sim.partition(core)
    return [name for name in names if name in core]


def repair(sim: Simulation, name: str) -> None:
    """Let a node run on a machine without faults, with an empty disk when its own is damaged.

    A wrong clock stays wrong, but no longer drifts.
    """
    node = sim[name]
    node.disk()
    node.slow(0.0)
    node.drift(0.0)
    if node.running:
        node.resume()
    else:
        node.restart()
    if not node.running:
        node.restart(lose_disk=True)


def connected(sim: Simulation, core: Collection[str]) -> bool:
    """Whether the nodes of the core know each other's addresses, at least through other nodes.

    Nodes that know no address of each other cannot meet, even over a healed network.
    """
    by_address = {host.address: host.name for host in sim._world.hosts}
    peers = dict(_peers(sim, core))
    # Nodes without a configured name may have the same name until they meet.
    nodes = {
        (m.name, m.id): name
        for name, peer in peers.items()
        for m in peer.members()
        if m.name == peer.name
    }
    knows: dict[str, set[str]] = {name: set() for name in peers}
    for name, peer in peers.items():
        called = [by_address[at] for at in peer._reconnect._joins if at in by_address]
        listed = [nodes.get((m.name, m.id), "") for m in peer.members() if m.state != "left"]
        for other in (*called, *listed):
            if other in peers:
                knows[name].add(other)
                knows[other].add(name)
    met: set[str] = set()
    rest = sorted(peers)[:1]
    while rest:
        name = rest.pop()
        if name not in met:
            met.add(name)
            rest += sorted(knows[name])
    return len(met) == len(core)


def waiting(sim: Simulation, core: Collection[str]) -> Iterator[str]:
    """What is missing until the core agrees, in words that begin with a node each."""
    peers = _peers(sim, core)
    for name in core:
        if not sim[name].running:
            yield f"{name} does not run: {sim[name].trouble or 'it ended'}"
    everything, members = CausalContext(), [sim._world.member_of(name) for name in core]
    for name, peer in peers:
        everything.merge(peer.context())
        states = {member.name: member.state for member in peer.members()}
        for other in members:
            if states.get(other) != "alive":
                yield f"{name} still holds {other} {states.get(other, 'for a stranger')}"
        for other, state in states.items():
            if other not in members and state not in {"failed", "left"}:
                yield f"{name} still holds {other} {state}, which is cut off"
        right = _quorum(peer, sim._hosts[name].expected)
        if len(core) > 1 and peer.quorum.state != right:
            yield f"{name} takes itself for a part of the {peer.quorum.state}, not of the {right}"
    digest = ""
    for name, peer in peers:
        lacks = [*everything.beyond(peer.context())]
        if lacks:
            yield f"{name} lacks {sim._world.watch.data.words(lacks)}"
        digest = digest or peer.digest()
        if not lacks and peer.digest() != digest:
            yield f"{name} has the digest {peer.digest()}, and {peers[0][0]} {digest}"
    yield from sim._world.watch.waiting(core)


def _quorum(peer: Peer, names: Collection[str] | None) -> str:
    """The part of the cluster that a member is in, by how many it sees and how many it expects."""
    present = [member.name for member in peer.members() if member.state in {"alive", "suspect"}]
    there = sum(names is None or name in names for name in present)
    return "majority" if 2 * there > peer.quorum.expected else "minority"


def _peers(sim: Simulation, core: Collection[str]) -> list[tuple[str, Peer]]:
    return [
        (host.name, host.peer)
        for host in sim._world.hosts
        if host.name in core and host.running and host.peer is not None
    ]
