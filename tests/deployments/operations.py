"""What an operator and bad luck do to a cluster.

An operation is written as a name with optional additions, such as `blue_green+outage+observer`.
Each operation starts as soon as the processes of the previous operation are ready.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from random import Random

import trio
from trio import current_time

from tests.deployments.allowances import (
    COMMIT_DELAY_SECONDS,
    EXPIRY_TOLERANCE_SECONDS,
    FREEING_SECONDS,
    MAX_FREEING_SECONDS,
)
from tests.deployments.clients import Clients, Partition
from tests.deployments.faults import DELAYS_SECONDS, DOWNTIMES_SECONDS, FAULTS, Injector
from tests.deployments.fleet import Process
from tests.deployments.garbage import has_met_majority_of_clocks
from tests.deployments.orchestrator import Orchestrator
from tests.deployments.recovery import Recovery
from tests.deployments.setups import SLOW_COMMIT_SECONDS
from tests.deployments.thresholds import TRUSTED_AFTER_SECONDS
from tests.deployments.timeline import Timeline
from tests.deployments.workloads.containers import Counter

ACCIDENTS = (
    "kill_one_by_one",
    "crash_loop",
    "partition",
    "start_during_outage",
    "leave_during_outage",
    "long_absence",
    "overwrite_bursts",
    "lose_larger_host",
    "recycle_last_worker",
    "restart_from_old_copy",
    "restore_lost_member",
    "restore_lost_cluster",
    "power_failure",
    "power_failure_with_a_lost_disk",
)
"""The operations that are faults themselves, and therefore get no further fault."""

HOST_CHANGES = ("surge_rollout", "blue_green", "scale_out", "scale_in")

FAULT_PROBABILITY = 0.65

OBSERVER_PROBABILITY = 0.25


class Operator:
    """Chooses and performs the operations."""

    def __init__(self, timeline: Timeline, clients: Clients, random: Random) -> None:
        self._timeline, self._clients, self._random = timeline, clients, random
        self._setup, self._fleet = timeline.setup, timeline.fleet
        self.orchestrator = Orchestrator(timeline, clients)
        self.injector = Injector(timeline, self.orchestrator, random)
        self.recovery = Recovery(timeline, clients)
        self._start, self._stop = self.orchestrator.start, self.orchestrator.stop_hosts
        self._has_had_fault = False

    def available(self) -> list[str]:
        """Return the operations that are possible now (P4). The likelier ones are repeated."""
        setup, hosts = self._setup, len(self._fleet.hosts())
        names = ["rolling_restart", "surge_rollout", "blue_green", "recycle_workers"] * 2
        names += ["kill_one_by_one", "restore_lost_cluster", "overwrite_bursts", "overwrite_bursts"]
        names += ["start_during_outage"] * 3 * setup.forbids_bootstrap
        # With small shards, a leaver's waits for shards and for data hide each other's bugs.
        names += ["leave_during_outage"] * (2 if setup.uses_shards and not setup.is_large else 5)
        names += (
            ["blue_green"]
            * 10
            * (setup.handicaps_new_hosts and max(self._fleet.hosts()) < setup.hosts)
        )
        if setup.is_small:
            names += ["restore_lost_member", "long_absence", "long_absence"]
            names += ["recycle_constantly", "recycle_last_worker"] * 3 * setup.is_durable
        if setup.is_small and hosts == 2:
            weight = 1 + 6 * setup.is_durable + 6 * (setup.large_host is not None)
            names += ["lose_larger_host"] * weight
        names += ["scale_out"] * (hosts <= setup.hosts)
        names += ["scale_in"] * 2 * bool(self._removable_hosts())
        names += ["partition"] * 2 * (hosts <= setup.hosts or not setup.sets_expected)
        if setup.is_durable:
            names += ["rolling_restart", "full_stop", "ordered_stop", "crash_loop"] * 2
            names += ["power_failure", "power_failure_with_a_lost_disk"]
            names += ["restart_from_old_copy"] * (6 if setup.uses_exact_limits else 1)
        return [name for name in names if not (setup.keeps_hosts and name in HOST_CHANGES)]

    def draw(self, names: list[str]) -> str:
        """Return one of `names`, with random additions."""
        parts = [self._random.choice(names)]
        if parts[0] not in ACCIDENTS and self._random.random() < FAULT_PROBABILITY:
            faults = [each for each in FAULTS if each != "pause" or self._fleet.is_simulated]
            parts.append(self._random.choice(faults))
        return "+".join(parts + ["observer"] * (self._random.random() < OBSERVER_PROBABILITY))

    async def start_cluster(self) -> None:
        """Start all hosts at once, and write the first data."""
        await self._start(*range(self._setup.hosts))
        await self.recovery.wait_for_membership()
        self._fleet.may_bootstrap = not self._setup.forbids_bootstrap
        await self._clients.fill(self._fleet.running[0])
        await self.recovery.wait_for_replication()

    async def perform(self, operation: str) -> None:
        """Perform `operation`, and return once all processes are ready."""
        name, *additions = operation.split("+")
        faults = [each for each in additions if each != "observer"]
        if faults or name in ACCIDENTS:
            if self._has_had_fault:
                await self.recovery.recover()
            self._has_had_fault = True
        self._clients.resume()
        self._timeline.record_step(operation)
        observer = None
        if "observer" in additions:
            observer = self.orchestrator.spawn(self._fleet.new_host(), 0, observer=True)
        await trio.sleep(self._random.choice([0, 0.3, 1]))
        async with trio.open_nursery() as nursery:
            countdown = trio.CancelScope()
            for fault in faults:
                nursery.start_soon(self.injector.inject, fault, countdown)
            await getattr(self, name)()
            await self.orchestrator.wait_until_ready()
            countdown.cancel()
        if observer in self._fleet.alive:
            await self._end_observer(observer)

    async def _end_observer(self, observer: Process) -> None:
        """Stop the observer, or let it vanish, which does not count as a fault."""
        await self._timeline.wait_until(lambda: observer.is_ready, "the observer is ready")
        if observer.node.shards().held or observer.node.mine(range(100)):
            self._timeline.fail(f"the observer {observer} has taken work")
        if self._random.random() < 0.7:
            await self.orchestrator.stop([observer])
        else:
            self._timeline.record_step(f"the observer {observer} vanishes")
            self._fleet.isolate([observer.host])
            self._fleet.kill([observer])
            await trio.sleep(2)

    async def finish(self) -> None:
        """Let the cluster recover, check all data, and make the checks that change the data."""
        await trio.sleep(1)
        await self.recovery.recover()
        await self.recovery.check_agreement()
        if self._setup.is_small:
            await self._clients.restores.undo_damage(self._random.choice(self._fleet.running))
        await self._clients.erasures.erase_oldest(self._random.choice(self._fleet.running))
        if self._setup.uses_exact_limits:
            await self._clients.limits.exhaust()
        if self._setup.is_small:
            # A lost disk that the erasure did not wait for would still keep the latest tombstones.
            await self.recovery.declare_disks_gone()
            await self.recovery.wait_until_freed()
        await self._clients.check_all(self._random.choice(self._fleet.running))

    # Planned operations.

    async def rolling_restart(self) -> None:
        """Stop and replace one host at a time."""
        for host in self._shuffled(self._fleet.hosts()):
            await self._stop(host)
            await self._downtime()
            await self._start(self._replacement(host))

    async def surge_rollout(self) -> None:
        """Start each new host before an old host stops, and while earlier hosts still leave."""
        async with trio.open_nursery() as nursery:
            for host in self._shuffled(self._fleet.hosts()):
                if host in self._setup.seed_hosts:
                    await self._stop(host)
                    await self._start(host)
                    await self.orchestrator.wait_until_ready()
                else:
                    await self._start(self._fleet.new_host())
                    await nursery.start(self._stop, host)

    async def blue_green(self) -> None:
        """Start new hosts, and stop all old hosts at once. The seed hosts then start again."""
        old, seeds = self._fleet.hosts(), self._setup.seed_hosts
        new = [self._fleet.new_host() for _ in old]
        await self._start(*new)
        await self._stop(*old)
        if seeds:
            await self._downtime()
            await self._start(*seeds)
            await self._stop(*new[: len(seeds)])

    async def recycle_workers(self) -> None:
        """Restart a few processes on their hosts, as `max_requests` does."""
        for _ in range(4):
            await self.orchestrator.wait_until_ready()
            await self._recycle(self._random.choice(self._fleet.running))
            await trio.sleep(self._random.choice([0, 1]))

    async def recycle_constantly(self) -> None:
        """Restart the processes in turn, so that none lives until its own clock is trusted."""

        async def restart_in_turn() -> None:
            for process in self._shuffled(self._fleet.running):
                await self._recycle(process)

        await self._restart_until_freed(restart_in_turn)

    async def scale_out(self) -> None:
        """Add one or two hosts."""
        await self._start(*(self._fleet.new_host() for _ in range(self._random.choice([1, 2]))))

    async def scale_in(self) -> None:
        """Stop some hosts at once."""
        hosts = self._removable_hosts()
        await self._stop(*hosts[: self._random.randint(1, len(hosts))])

    async def full_stop(self) -> None:
        """Stop all hosts at once, and start them again from their disks."""
        await self._shut_down([self._fleet.hosts()])

    async def ordered_stop(self) -> None:
        """Stop all hosts in turn, and start them again from their disks."""
        await self._shut_down([[host] for host in self._shuffled(self._fleet.hosts())])

    async def _shut_down(self, groups: list[list[int]]) -> None:
        hosts, orchestrator = self._fleet.hosts(), self.orchestrator
        with self._timeline.fault("shutdown", is_split=True):
            orchestrator.is_shutting_down = True
            for group in groups:
                await orchestrator.stop(self._fleet.on(*group))
            self._clients.shards.check_disks()
            await self._downtime()
            orchestrator.is_shutting_down = False
            await self._start_staggered(hosts)

    # Accidents.

    async def kill_one_by_one(self) -> None:
        """Make a rolling restart of an application that does not handle `SIGTERM`."""
        for host in self._shuffled(self._fleet.hosts())[:3]:
            await self.injector.crash(self._fleet.on(host))

    async def crash_loop(self) -> None:
        """Kill one process repeatedly, so that it loads what it has compacted at earlier starts."""
        host = self._random.choice(self._fleet.hosts())
        for _ in range(3):
            await self.injector.crash(self._fleet.on(host)[-1:])
            await trio.sleep(self._random.choice([0.3, 1]))

    async def partition(self) -> None:
        """Split the hosts in two, and restart a process meanwhile."""
        hosts, orchestrator = self._shuffled(self._fleet.hosts()), self.orchestrator
        side = {*hosts[: self._random.randint(1, len(hosts) // 2)]}
        with self._timeline.fault(f"partition of the hosts {side}", is_split=True):
            heal = self._fleet.isolate(side)
            self._clients.partition = Partition(side)
            await trio.sleep(self._random.choice([2, 8, 18]))
            candidates = [each for each in self._fleet.running if self._can_rejoin(each, side)]
            if candidates:
                minority = [each for each in candidates if each.host in side]
                process = self._random.choice(minority or candidates)
                is_killed = self._setup.is_durable and self._random.random() < 0.5
                await (orchestrator.kill if is_killed else orchestrator.stop)([process])
                await self._downtime()
                await self._start(process.host)
            await trio.sleep(self._random.choice([3, 12]))
            self._clients.partition = None
            heal()
            await orchestrator.wait_until_ready()

    async def start_during_outage(self) -> None:
        """Replace a host, and cut its replacement off for longer than any search lasts."""
        old = self._random.choice(self._fleet.hosts())
        await self._stop(old)
        host = self._replacement(old)
        await self._start(host)
        if self._random.random() < 0.5:
            await trio.sleep(self._random.random() * self._random.choice(DELAYS_SECONDS))
        with self._timeline.fault(f"outage of the host {host}", is_split=True):
            heal = self._fleet.isolate([host])
            await trio.sleep(self._random.choice([12, 30, 70]))
            heal()
            await self.orchestrator.wait_until_ready()

    async def leave_during_outage(self) -> None:
        """Stop a host that is cut off, and end the outage before its leave has to give up."""
        host = self._random.choice(self._fleet.hosts())
        with self._timeline.fault(f"outage of the host {host}", is_split=True):
            heal = self._fleet.isolate([host])
            await trio.sleep(self._random.choice([0, 0, 10, 25]))
            self._timeline.record_step("the outage continues")
            await trio.sleep(self._random.choice([0, 0.5, 0.5]))
            async with trio.open_nursery() as nursery:
                await nursery.start(self._stop, host)
                await trio.sleep(self._random.choice([2, 6, 15, 15]))
                heal()
        await self._start(self._replacement(host))

    async def long_absence(self) -> None:
        """Cut off a host that renews data, while another host deletes it and floods the log."""
        clients, absent = self._clients, self._random.choice(self._fleet.running)
        writer = self._random.choice([p for p in self._fleet.running if p.host != absent.host])
        keys = [f"login {current_time()} {number}" for number in range(4)]

        async def write_all(process: Process, value: str | None) -> None:
            for key in keys:
                clients.maps.write(process, key, value)
            async with trio.open_nursery() as nursery:
                for key in keys * self._setup.uses_shards:
                    nursery.start_soon(clients.shards.write, process, key, value)

        await write_all(writer, "created")
        leases = [clients.leases.create(absent, 4) for _ in range(3 * self._setup.uses_counters)]
        await clients.sync(absent, "all")
        with self._timeline.fault(f"absence of the host {absent.host}", is_split=True):
            heal = self._fleet.isolate([absent.host])
            leases += [clients.leases.create(writer, 0.05) for _ in leases]
            await trio.sleep(0.1)
            for lease in leases:
                clients.leases.renew(absent, lease)
            await write_all(absent, "renewed")
            await trio.sleep(self._random.choice([0.1, 6]))
            await write_all(writer, None)
            clients.maps.flood(writer)
            if self._setup.uses_shards:
                await clients.shards.flood(writer)
            await trio.sleep(12)
            heal()

    async def overwrite_bursts(self) -> None:
        """Overwrite the same keys at several hosts, during outages of one host and after them."""
        with self._timeline.fault("outages with bursts of writes", is_split=True):
            for _ in range(3 if self._setup.is_small else 1):
                writers = self._shuffled(self._fleet.running)[:3]
                heal = self._fleet.isolate([writers[0].host])
                for process in self._shuffled(writers):
                    await self._write_burst(process)
                await self._downtime()
                heal()
                await self._write_burst(self._random.choice(writers))
                await trio.sleep(self._random.choice([0.1, 1]))

    async def _write_burst(self, process: Process) -> None:
        await self._clients.values.check_all(process)
        await self._clients.maps.check_all(process)
        self._clients.values.change_all(process)
        self._clients.maps.overwrite(process)
        self._clients.values.change_all(process)
        await trio.sleep(0.1)

    async def lose_larger_host(self) -> None:
        """Lose the larger of two hosts for a long time, and restart the survivors together."""
        fleet, orchestrator = self._fleet, self.orchestrator
        host = max(self._shuffled(fleet.hosts()), key=lambda each: len(fleet.on(each)))
        with self._timeline.fault(f"loss of the host {host}", is_split=True):
            heal = fleet.isolate([host])
            await orchestrator.kill(fleet.on(host), lost_disks=fleet.on(host))
            survivors = [each for each in fleet.running if each.node]
            if all(map(has_met_majority_of_clocks, survivors)):
                await self._restart_until_freed(self._restart_survivors)
            else:
                await self._restart_survivors()  # A17
            heal()
            await self._start(host)
            await orchestrator.wait_until_ready()

    async def recycle_last_worker(self) -> None:
        """Stop all processes but one, and recycle that one as if it were the only worker."""
        hosts = self._fleet.hosts()
        with self._timeline.fault("shutdown of all processes but one", is_split=True):
            await self.orchestrator.stop(self._shuffled(self._fleet.running)[1:])
            await self._restart_until_freed(self._restart_survivors)
            await self._start_staggered(hosts)

    async def _restart_survivors(self) -> None:
        if self._setup.is_durable:
            await self.orchestrator.restart(self._fleet.running)

    async def restart_from_old_copy(self) -> None:
        """Restart a process, and then again from the data directory of its first restart."""
        old = self._random.choice(self._fleet.running)
        await self.orchestrator.stop([old])
        put_back = self._fleet.copy_disk(old.host, old.worker)
        new = self.orchestrator.spawn(old.host, old.worker)
        await self.orchestrator.wait_until_ready()
        await trio.sleep(1)
        with self._timeline.fault(f"restart of {old} from an old copy", is_split=False):
            await self.orchestrator.stop([new])
            put_back()
            self._timeline.lost_disks.add(old.name)
            self._timeline.old_copies[old.name] = trio.current_time()
            self._clients.shards.excuse_losses()
            await self._start(old.host)
            await self.orchestrator.wait_until_ready()

    async def restore_lost_member(self) -> None:
        """Lose a member, reset its counters in stages, and restore its last, unsent increments.

        Each stage adds to the archive of counter parts, without which the restore counts too much.
        """
        values, victim = self._clients.values, self._random.choice(self._fleet.running)
        counters = [values.create(Counter) for _ in range(3)]
        for counter in counters * 2:
            values.change(victim, counter, "add")
        await self.recovery.recover()
        heal = self._fleet.isolate([victim.host])
        for counter in counters:
            values.change(victim, counter, "add")
        path = await self._clients.restores.back_up(victim, sharded=False)
        heal()
        await self.injector.crash([victim], "lost_disk")
        await self.recovery.declare_disks_gone()
        for counter in counters:
            process = self._random.choice(self._fleet.running)
            values.change(process, counter, self._random.choice(["remove", "drop"]))
            await trio.sleep(3)
        await process.node.restore(path)

    async def restore_lost_cluster(self) -> None:
        """Lose all members and disks just after a backup, and restore it into a new cluster."""
        await self.recycle_workers()
        for observer in [each for each in self._fleet.alive if each.is_observer]:
            await self.orchestrator.stop([observer])
        await self.recovery.recover()
        fleet, hosts = self._fleet, self._fleet.hosts()
        path = await self._clients.restores.back_up(self._random.choice(fleet.running))
        with self._timeline.fault("loss of the cluster", is_split=True):
            fleet.kill(fleet.running)
            for process in fleet.processes:
                await process.exited.wait()
                fleet.destroy_disk(process.host, process.worker)
            # One host with `bootstrap` is enough to found the new cluster.
            fleet.may_bootstrap = True
            await self._start(hosts[0])
            fleet.may_bootstrap = not self._setup.forbids_bootstrap
            await self._start(*hosts)
            await self.recovery.wait_for_membership()
            await self._random.choice(fleet.running).node.restore(path, take_rights=True)
        await self.recovery.recover()
        has_rights = partial(self._clients.values.has_exact_rights, are_recovered=True)
        await self._timeline.wait_until(has_rights, "the restore has taken all rights")
        self._clients.resume()
        self._timeline.record_step("the traffic resumes")

    async def power_failure(self, *lost_disks: Process) -> None:
        """Kill all processes at once, and start them from their disks."""
        hosts = self._fleet.hosts()
        with self._timeline.fault(f"power failure, destroying {[*lost_disks]}", is_split=True):
            uncommitted_since = current_time() - COMMIT_DELAY_SECONDS - 2 * SLOW_COMMIT_SECONDS
            await self.orchestrator.kill(self._fleet.running, lost_disks)
            if lost_disks:
                self._clients.ledger.excuse_losses(1, uncommitted_since)
            await self._start_staggered(hosts)

    async def power_failure_with_a_lost_disk(self) -> None:
        """Make a power failure that destroys the disk of one process."""
        await self.power_failure(self._random.choice(self._fleet.running))

    # Steps.

    async def _recycle(self, process: Process) -> None:
        await self.orchestrator.wait_until_ready()
        # A fault may have killed the process meanwhile.
        if process in self._fleet.running:
            await self.orchestrator.stop([process])
            await self._start(process.host)

    async def _restart_until_freed(self, restart: Callable[[], Awaitable[None]]) -> None:
        """Call `restart` until the cluster's time is trusted, and check the young processes."""
        timeline, ttl, earlier_faults = self._timeline, 0.3, len(self._timeline.faults)
        await trio.sleep(FREEING_SECONDS)
        while current_time() < TRUSTED_AFTER_SECONDS:
            await restart()
            await trio.sleep(TRUSTED_AFTER_SECONDS / 2)
        # These entries expire during the last restart, so their writers cannot free them.
        for process in [each for each in self._fleet.running if each.node]:
            self._clients.maps.write_short_lived(process, ttl)
        before = current_time() + ttl + EXPIRY_TOLERANCE_SECONDS
        await restart()
        await self.orchestrator.wait_until_ready()
        await trio.sleep(FREEING_SECONDS)
        # A new fault can delay any removal. Names also wait for absent members, and shards for
        # their transfers (A15).
        if any(fault.ended >= before for fault in timeline.faults[earlier_faults:]):
            return
        kinds = {"with_names": not timeline.faults, "with_shards": not self._setup.is_large}
        find = partial(self.recovery.find_expired_data, before, **kinds)
        if not self._setup.is_durable and not find(with_shards=False):
            # No process was restarted, so the shards wait for the periodic scans (A15).
            with trio.move_on_after(MAX_FREEING_SECONDS):
                while find():  # noqa: ASYNC110
                    await trio.sleep(1)
        if found := find():
            timeline.fail(f"the members keep data that expired before {before:.3f}: {found}")

    async def _start_staggered(self, hosts: list[int]) -> None:
        for host in self._shuffled(hosts):
            await self._start(host)
            await self._downtime()
        await self.orchestrator.wait_until_ready()

    def _replacement(self, host: int) -> int:
        """Return the host on which the processes of `host` start again."""
        setup = self._setup
        is_fixed = setup.has_fixed_names or setup.keeps_hosts or host in setup.seed_hosts
        return host if is_fixed else self._fleet.new_host()

    def _removable_hosts(self) -> list[int]:
        """Return hosts without which two hosts and a majority of `expected` still remain."""
        setup, hosts = self._setup, self._fleet.hosts()
        minimum = max(2, setup.hosts // 2 + 1 if setup.sets_expected else 0)
        return [host for host in hosts if host not in setup.seed_hosts][: len(hosts) - minimum]

    def _can_rejoin(self, process: Process, side: set[int]) -> bool:
        """Return whether `process` can restart in a partition without losing data (P3)."""
        setup = self._setup
        others = [
            other
            for other in self._fleet.running
            if other is not process and (other.host in side) == (process.host in side)
        ]
        if setup.is_durable or (setup.forbids_bootstrap and others):
            return True
        return any(
            other.host == process.host
            or any(
                each.worker == 0 and (not setup.seed_hosts or each.host in setup.seed_hosts)
                for each in (process, other)
            )
            for other in others
        )

    def _shuffled(self, items: list) -> list:
        return self._random.sample(items, len(items))

    async def _downtime(self) -> None:
        await trio.sleep(self._random.choice(DOWNTIMES_SECONDS))
