"""The liveness check: once a majority of the nodes is healed, those nodes must converge.

At the end of a plan with `settle`, the seed selects as the core either a majority or all of the
nodes, minus any expelled nodes. With `heal_all`, all nodes are selected whatever the seed. The
links, disks, clocks and processes of the core are healed. The remaining nodes are cut off
permanently, and applications stop writing. The core then has `settle` seconds to become ready and
to agree on membership, secrets and data. Otherwise, the violation lists the remaining differences.
The core gets `SOURCE_TIMEOUT_NS` more if none of its nodes is ready and one of them is waiting for
the data of a node that was cut off. The core also gets the time limit of the wait for shards if one
of its nodes is waiting for shards that are only in the memory of a node that was cut off.

Some documented states need an operator, such as a node that is configured with a removed secret. If
the core does not converge, `settle` applies each such remedy and waits again. A converged core must
then send little traffic, show the expected values, and hold the rights of its bounded counters.

The name of a node, such as "n1", identifies a host. It differs from the name of the host's member
after a rename.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict
from itertools import permutations

from coterie.crdt import CausalContext
from coterie.gossip import Peer
from coterie.gossip.coordination import services
from coterie.gossip.identity import member_id
from coterie.gossip.lifecycle.announced_data import SOURCE_TIMEOUT_NS
from coterie.gossip.members.seed_watch import BEACON_INTERVAL_NS, POLL_INTERVAL_NS
from coterie.gossip.sharding.readiness import MAX_REPAIR_STALL_NS
from coterie.sim.environment.byzantine import stop_garbling
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.environment.link import DEFAULT_QUEUE_BYTES, DEFAULT_SLOW_DELAY_NS
from coterie.sim.environment.network import Faults
from coterie.sim.environment.random_streams import stream
from coterie.sim.invariants.catalog import Exemption, Rule, invariant_of
from coterie.sim.invariants.encryption import MAX_IDLE_DATAGRAMS_PER_INTERVAL
from coterie.sim.invariants.peer_state import current_peers, has_lost_data_holder, running_hosts
from coterie.sim.simulation import Simulation

POLL_SECONDS = 0.5
"""The virtual time between convergence checks. Each check is quadratic in the cluster size."""

DATAGRAMS_PER_ANSWERED_JOIN = 12
"""The cost of a join exchange behind a NAT, with its share of the address tests that it causes."""

QUIET_PROBE_INTERVALS = 12
"""The probe intervals allowed for the last updates to spread, and again for measuring traffic."""

MAX_REPORTED_PROBLEMS = 5


def settle(sim: Simulation, seconds: float, *, heal_all: bool = False) -> list[str]:
    """Heal a core, wait up to `seconds` for it to converge, and return the names of its nodes.

    Raises:
        InvariantViolation: The core did not converge in time, or violated another invariant.
    """
    core = heal_core(sim, heal_all=heal_all)
    if not core:
        return core  # Every selected node has been expelled.
    problem = wait_for_convergence(sim, core, seconds)
    if problem is not None and is_waiting_for_lost_data(sim, core):
        seconds += SOURCE_TIMEOUT_NS / SECOND
        problem = wait_for_convergence(sim, core, SOURCE_TIMEOUT_NS / SECOND)
    if problem is not None and found_cut_off_cluster(sim, core):
        problem = wait_for_convergence(sim, core, seconds)
    if problem is not None and (extra := max_wait_for_lost_shards(sim, core)):
        seconds += extra
        problem = wait_for_convergence(sim, core, extra)
    if problem is not None and restart_misconfigured(sim, core):
        problem = wait_for_convergence(sim, core, seconds)
    if problem is not None and remove_lost_shard_holders(sim, core):
        problem = wait_for_convergence(sim, core, seconds)
    if problem is not None and repeat_secret_removals(sim, core):
        restart_misconfigured(sim, core)
        problem = wait_for_convergence(sim, core, seconds)
    if problem is not None and configure_secret_of_core(sim, core):
        restart_misconfigured(sim, core)
        problem = wait_for_convergence(sim, core, seconds)
    sim._driver.checkers.report.checked(Rule.CONVERGENCE)
    if problem is not None:
        node, _, _ = problem.partition(" ")
        sim.raise_violation(
            invariant_of(Rule.CONVERGENCE), node, describe_problems(sim, core, seconds)
        )
    wait_for_clock_readings(sim, core, seconds)
    check_quiescence(sim, core)
    hosts = running_hosts(sim._driver.hosts, core)
    sim._driver.checkers.oracle.check_converged(hosts, sim._driver.queue.now)
    check_rights(sim, hosts)
    return core


def found_cut_off_cluster(sim: Simulation, core: Collection[str]) -> bool:
    """Set `bootstrap` on one node, if the core has no data and waits for the nodes outside of it.

    Return whether that was the case.
    """
    components = [peer.components for peer in _peers(sim, core).values()]
    if len(core) == len(sim.nodes) or any(each.cluster_data.has_data() for each in components):
        return False
    for name, peer in _peers(sim, core).items():
        if peer.components.readiness_check.search.awaits_silence:
            # A restart would lose the writes of a node without a disk.
            sim._hosts[name].bootstrap = True
            peer.components.cluster_data.bootstrap = True
            return True
    return False


def restart_misconfigured(sim: Simulation, core: Collection[str]) -> bool:
    """Restart the nodes that were configured with a secret which is no longer valid.

    An operator may have removed the secret just after the node started, or the secret was lost with
    the disks of all members that had it, or it belongs to a keyring that lost against a concurrent
    change (MEMBER-8). Return whether any node was restarted.
    """
    names = _locked_out(sim, core)
    for name in names:
        sim[name].crash()
        sim[name].restart()
    return bool(names)


def repeat_secret_removals(sim: Simulation, core: Collection[str]) -> bool:
    """Replace the secrets of the winning keyring that a locked-out node has removed (MEMBER-8).

    A node that restarts with a secret that it has removed keeps its own keyring. Return whether
    any secret was replaced.
    """
    peers = _peers(sim, core)
    removers = [peers[name].components.keys for name in _locked_out(sim, core)]
    if not removers:
        return False
    name, winner = max(peers.items(), key=lambda item: item[1].components.keys.ring.order)
    secrets = winner.components.keys.ring.secrets
    removed = [secret for secret in secrets if any(keys.was_removed(secret) for keys in removers)]
    if not removed:
        return False
    node = sim[name]
    node.add_secret("replacement")
    for secret in removed:
        winner.components.keys.remove(secret, node._clock)
        node._after_keyring_change(winner)
    return True


def configure_secret_of_core(sim: Simulation, core: Collection[str]) -> bool:
    """Configure a secret of the core, if the winning keyring is outside of the core (MEMBER-8).

    The nodes of the core may have removed all secrets of that keyring, and so cannot be restarted
    with any of them. Return whether the configured secret has changed.
    """
    operator = sim._driver.operator
    previous = operator.configured_secret()
    operator.unreachable = {host.index for host in sim._driver.hosts if host.name not in core}
    return operator.configured_secret() != previous


def _locked_out(sim: Simulation, core: Collection[str]) -> list[str]:
    """Return the nodes that lack the valid secret, and cannot receive it from another member."""
    valid_secret = sim._driver.operator.configured_secret()
    peers = _peers(sim, core)
    rings = [peer.components.keys.ring for peer in peers.values()]
    winner = max(rings, key=lambda ring: ring.order, default=None)
    names = []
    for name, peer in peers.items():
        ring = peer.components.keys.ring
        # A member adopts the winning keyring only if the member and the author list each other.
        is_listed = (
            winner is not None
            and bytes.fromhex(peer.id) in winner.members
            and member_id(winner.author) in ring.members
        )
        has_losing_keyring = valid_secret not in ring.secrets and ring != winner and not is_listed
        # A member that has never had a keyring uses only its configured secret.
        secret = peer.components.keys.secret
        is_locked_out = has_losing_keyring if ring.version else secret != valid_secret
        if is_locked_out:
            names.append(name)
    return names


def remove_lost_shard_holders(sim: Simulation, core: Collection[str]) -> bool:
    """Force each awaited shard holder to leave if no host runs under its name any more.

    This concerns a member without a configured name that has restarted and taken another name.
    Return whether there was such a member.
    """
    if len(core) < len(sim.nodes):
        return False
    peers = _peers(sim, core)
    names = {peer.name for peer in peers.values()}
    replicas = {peer.store.replica for peer in peers.values()}
    # `authors_of` returns the replica IDs of the processes that announced shards under a name. At
    # least one of them must have exited.
    lost = [
        (node, name)
        for node, peer in peers.items()
        for name in peer.components.placement.awaited()
        if name not in names and peer.components.placement.announcements.authors_of(name) - replicas
    ]
    for node, name in lost:
        sim._driver.checkers.report.exempt(Exemption.FORMER_NAME_AWAITED)
        sim[node].force_leave(name)
    return bool(lost)


def wait_for_convergence(sim: Simulation, core: Collection[str], seconds: float) -> str | None:
    """Run until the core converges or `seconds` have passed, and return a remaining problem."""
    deadline = sim.now + seconds
    while (problem := next(convergence_problems(sim, core), None)) and sim.now < deadline:
        sim.run(min(POLL_SECONDS, deadline - sim.now))
        if sim.found():
            raise sim.found()[0]
    return problem


def wait_for_clock_readings(sim: Simulation, core: Collection[str], seconds: float) -> None:
    """Run until every member with a wrong clock has compared it, for at most `seconds`.

    Readings travel with probes. After a suspend, a member sends fewer probes for about a minute.
    """
    deadline = sim.now + seconds
    members = {sim._driver.member_of(name) for name in core}
    for name, peer in _peers(sim, core).items():
        clock = peer.components.clock
        others = members - {peer.name}
        # A member whose clock has jumped or is wrong needs either the agreement of most members, or
        # a reading from each of the others (`clock._sample.clocks`).
        is_affected = clock.step_count or sim._hosts[name].clocks.error
        while is_affected and not clock.is_confirmed and not others <= clock._sample.clocks.keys():
            if sim.now >= deadline:
                detail = f"{name} has not compared its clock"
                sim.raise_violation(invariant_of(Rule.CONVERGENCE), name, detail)
            sim.run(POLL_SECONDS)


def is_waiting_for_lost_data(sim: Simulation, core: Collection[str]) -> bool:
    """Return whether only the timeout for an absent data source can make `core` ready (DATA-10)."""
    peers = _peers(sim, core).values()
    if any(peer.components.shared.has_caught_up for peer in peers):
        return False
    return any(map(has_lost_data_holder, peers))


def max_wait_for_lost_shards(sim: Simulation, core: Collection[str]) -> float:
    """Return how many seconds a starting node may wait for the shards of a node that was cut off.

    The result is 0 unless some node waits for shards that only a failed member has in memory, or
    a new node waits for a holder that became unreachable during its wait.
    """
    if len(core) == len(sim.nodes):
        return 0
    for peer in _peers(sim, core).values():
        readiness = peer.components.rebalancer.readiness
        is_blocked = (
            readiness.unreachable_sources or readiness._shards_in_memory_of_failed_members()
        )
        if not readiness.is_ready and is_blocked:
            return (MAX_REPAIR_STALL_NS + peer.components.timing.move_after) / SECOND
    return 0


def check_rights(sim: Simulation, core: Sequence[Host]) -> None:
    """Check that the bounded-counter rights of exited processes have reached their heirs.

    If no node is cut off, an operator then reclaims the rights that have no heir, after which the
    members must hold all rights.
    """
    oracle = sim._driver.checkers.oracle
    queue = sim._driver.queue
    has_stranded = bool(core) and oracle.check_heirs(core, queue.now)
    if len(core) < len(sim.nodes):
        return
    if has_stranded:
        host = core[0]
        # A member that lost its disk and took a new name leaves its old name in the failed state.
        for name in host.process.components.roster.failed():
            host.process.force_leave(name, host.clocks.monotonic())
        # The rights on the lost disk of a member with `keep_rights` are taken only by its name.
        for name in host.process.components.rights.keepers.absent_names():
            host.process.force_leave(name, host.clocks.monotonic(), disk_gone=True)
        host.process.take_orphaned_rights(host.clocks.monotonic())
        sim._driver.perform(host, host.process, host.clocks.monotonic())
        sim.run(QUIET_PROBE_INTERVALS)
    oracle.check_total_rights(core, queue.now)


def check_quiescence(sim: Simulation, core: Sequence[str]) -> None:
    """Check that a converged, idle core sends no more than background traffic."""
    peers = list(_peers(sim, core).values())
    timing = peers[0].components.timing
    period = QUIET_PROBE_INTERVALS * max(timing.probe_interval, timing.gossip_interval) / SECOND
    keys = [peer.components.channel.sessions.public for peer in peers]
    sim.run(period + max_in_flight_seconds(sim._driver.network.faults))
    sent = count_datagrams(sim, peers, period)
    # Members keep polling for shard replicas that are waiting for an unreachable member.
    is_idle = not any(peer.components.placement.under_replicated() for peer in peers)
    # A plan can shorten the lifetime of session keys, and a new key is announced to all members.
    is_idle &= keys == [peer.components.channel.sessions.public for peer in peers]
    # A plan can also shorten the interval at which members renew their service records.
    if period * SECOND >= services.RENEW_INTERVAL_NS:
        is_idle &= not any(peer.components.services._local_records for peer in peers)
    sim._driver.checkers.report.checks[Rule.LOW_IDLE_TRAFFIC] += 1 if is_idle else 0
    if not is_idle:
        return
    limit = max_idle_datagrams(sim, core, peers, period) * len(peers)
    for _ in range(3):
        # Two kinds of bursts may last for some periods: join addresses that differ from the
        # advertised ones are verified with backoff, and shards move when a member is reaped.
        if sent > limit:
            sent = count_datagrams(sim, peers, period)
    if sent > limit:
        detail = f"{sent} datagrams of {len(peers)} members in {period:g} s"
        sim.raise_violation(invariant_of(Rule.LOW_IDLE_TRAFFIC), core[0], detail)


def max_idle_datagrams(
    sim: Simulation, core: Sequence[str], peers: Sequence[Peer], seconds: float
) -> float:
    """Return how many datagrams an idle member of `core` may send on average in `seconds`."""
    timing = peers[0].components.timing
    interval = min(timing.probe_interval, timing.reconnect_interval) / SECOND
    limit = MAX_IDLE_DATAGRAMS_PER_INTERVAL * (1 + seconds / interval)
    rounds = 1 + seconds * SECOND / timing.reconnect_interval
    # In each reconnect round, an absent node may get a join request at its address and a beacon.
    limit += 2 * (len(sim.nodes) - len(peers)) * rounds
    # The join request to a failed member is answered if another member has taken its address.
    addresses = {peer.components.membership.me.address for peer in peers}
    if any(
        claim.address in addresses
        for peer in peers
        for claim in peer.components.membership.failed()
    ):
        limit += DATAGRAMS_PER_ANSWERED_JOIN * rounds
    # Members poll the join address of an absent node, so that they find a restarted seed at once.
    absent = {host.address for host in sim._driver.hosts if host.name not in core}
    polled = sum(
        len(absent.intersection(peer.components.reconnect.addresses.vacant())) for peer in peers
    )
    limit += polled / len(peers) * (1 + seconds * SECOND / POLL_INTERVAL_NS)
    if timing.probe_interval > BEACON_INTERVAL_NS:
        # One member sends beacons to the seed, however rare the probes are.
        limit += (1 + seconds * SECOND / BEACON_INTERVAL_NS) / len(peers)
    return limit


def count_datagrams(sim: Simulation, peers: Sequence[Peer], seconds: float) -> int:
    """Run for `seconds`, and return the number of datagrams that `peers` sent meanwhile."""
    before = sum(peer.statistics().datagrams_sent for peer in peers)
    sim.run(seconds)
    return sum(peer.statistics().datagrams_sent for peer in peers) - before


def max_in_flight_seconds(faults: Faults) -> float:
    """Return how long a datagram sent before the network healed may remain in flight.

    Members respond to late datagrams too, which would count as traffic.
    """
    queued = (faults.queue or DEFAULT_QUEUE_BYTES) / faults.bandwidth if faults.bandwidth else 0.0
    slow_delay = faults.slow_delay or DEFAULT_SLOW_DELAY_NS / SECOND
    return queued + (slow_delay if faults.slow else 0.0)


def describe_problems(sim: Simulation, core: Collection[str], seconds: float) -> str:
    """Return a message that lists why the core has not converged."""
    problems = list(convergence_problems(sim, core))
    if len(problems) > MAX_REPORTED_PROBLEMS:
        problems[MAX_REPORTED_PROBLEMS:] = [f"and {len(problems) - MAX_REPORTED_PROBLEMS} more"]
    return "; ".join([f"{seconds:g} s after {', '.join(core)} were healed", *problems])


def heal_core(sim: Simulation, *, heal_all: bool = False) -> list[str]:
    """Select and heal a core, cut off the remaining nodes, and return the names of the core."""
    random = stream(sim.seed, "core")
    names = [node.name for node in sim.nodes]
    size = random.choice([len(names), random.randint(len(names) // 2 + 1, len(names))])
    core = set(names if heal_all else random.sample(names, size)) - sim._driver.operator.expelled
    sim.heal()
    for peer in current_peers(sim._driver.hosts):
        stop_garbling(peer)
    for name in sorted(core):
        repair_node(sim, name)
    if not is_connected(sim, core) and "n0" not in {*core, *sim._driver.operator.expelled}:
        # n0 has the only address that is configured on every node.
        core.add("n0")
        repair_node(sim, "n0")
    core -= conflicting_nodes(sim, core)
    for source, destination in permutations(sorted(core), 2):
        sim.link(source, destination, **asdict(Faults()))
    if len(core) < len(names):
        sim.partition(core)
    return [name for name in names if name in core]


def conflicting_nodes(sim: Simulation, core: Collection[str]) -> set[str]:
    """Return one node of each pair in `core` whose name conflict only an operator can resolve.

    A node without a configured name keeps the name on its disk, which may be the copied disk of a
    node that has this name configured.
    """
    excluded = set()
    for host in sim._driver.hosts:
        # `hostname` is set only on the hosts that have no configured name.
        # `core` has node names, so `host.member` is in it if the host took another node's name.
        has_adopted_name = bool(host.hostname) and host.member != host.name
        if not has_adopted_name or host.name not in core or host.member not in core:
            continue
        owner = sim._hosts[host.member]
        if not owner.hostname:
            # Keep n0, through which the other nodes join.
            excluded.add(host.name if owner.name == "n0" else owner.name)
    return excluded


def repair_node(sim: Simulation, name: str) -> None:
    """Remove a host's faults and make sure that its node runs, wiping the disk if it is corrupt.

    A clock keeps its offset but stops drifting.
    """
    node = sim[name]
    node.disk()  # Without arguments, this restores the healthy settings.
    node.slow(0.0)
    node.drift(0.0)
    if node.running:
        node.resume()
    else:
        node.restart()
    if not node.running:
        node.restart(lose_disk=True)


def is_connected(sim: Simulation, core: Collection[str]) -> bool:
    """Return whether the core's nodes know each other's addresses, directly or transitively.

    Nodes with no such path cannot find each other, even on a healed network.
    """
    by_address = {host.address: host.name for host in sim._driver.hosts}
    peers = _peers(sim, core)
    # Nodes without a configured name may have the same name until they meet.
    nodes = {(peer.name, peer.id): name for name, peer in peers.items()}
    neighbors: dict[str, set[str]] = {name: set() for name in peers}
    for name, peer in peers.items():
        join_targets = [
            by_address.get(address, "") for address in peer.components.reconnect.addresses.names
        ]
        listed = [nodes.get((m.name, m.id), "") for m in peer.members() if m.state != "left"]
        for other in (*join_targets, *listed):
            if other in peers:
                neighbors[name].add(other)
                neighbors[other].add(name)
    visited: set[str] = set()
    pending = sorted(peers)[:1]
    while pending:
        name = pending.pop()
        if name not in visited:
            visited.add(name)
            pending += sorted(neighbors[name])
    return len(visited) == len(core)


def convergence_problems(sim: Simulation, core: Collection[str]) -> Iterator[str]:
    """Yield the reasons why the core has not converged. Each reason starts with a node name."""
    peers = _peers(sim, core)
    for name in core:
        if not sim[name].running:
            yield f"{name} is not running: {sim[name].trouble or 'it exited'}"
    members = [sim._driver.member_of(name) for name in core]
    all_updates = CausalContext()
    for name, peer in peers.items():
        all_updates.merge(peer.context())
        states = {member.name: member.state for member in peer.members()}
        for other in members:
            if states.get(other) != "alive":
                yield f"{name} still considers {other} {states.get(other, 'unknown')}"
        for other, state in states.items():
            if other not in members and state not in {"failed", "left"}:
                yield f"{name} still considers {other} {state}, although it is cut off"
        if not peer.readiness.ready:
            yield f"{name} is not ready: {peer.readiness.reason}"
        correct_state = _expected_quorum_state(peer, sim._hosts[name].expected)
        if len(core) > 1 and peer.quorum.state != correct_state:
            yield f"{name} has the quorum state {peer.quorum.state}, expected {correct_state}"
    for name, peer in peers.items():
        first_name, first = next(iter(peers.items()))
        if missing := sim._driver.checkers.data.describe_spans(all_updates.beyond(peer.context())):
            yield f"{name} is missing {missing}"
        elif peer.digest() != first.digest():
            yield f"{name} has the digest {peer.digest()}, but {first_name} has {first.digest()}"
    yield from sim._driver.checkers.describe_divergence(core)


def _expected_quorum_state(peer: Peer, names: Collection[str] | None) -> str:
    """Return "majority" or "minority", based on the members that `peer` sees and expects."""
    present = [member.name for member in peer.members() if member.state in {"alive", "suspect"}]
    count = sum(names is None or name in names for name in present)
    return "majority" if 2 * count > peer.quorum.expected else "minority"


def _peers(sim: Simulation, core: Collection[str]) -> dict[str, Peer]:
    return {host.name: host.process for host in running_hosts(sim._driver.hosts, core)}
