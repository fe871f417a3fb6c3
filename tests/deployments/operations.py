"""What an operator, an orchestrator and bad luck do to a cluster.

Every operation stays within what the guarantees promise to survive, so the checks need no
exemptions. Planned operations follow each other as soon as the new processes are ready. A fault
strikes only after the cluster has recovered from the previous operations.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from random import Random

import trio
from trio import current_time

from tests.deployments.clients import SHARDED_LAG_SECONDS, Clients, Partition, ViolationError
from tests.deployments.fleet import Fleet, Process
from tests.deployments.setups import Setup

WAIT_TIMEOUT_SECONDS = 100.0
"""How long the cluster may take to become ready or to recover."""

MAX_LEAVE_SECONDS = 30.0
"""The default grace period of Kubernetes."""

POLL_SECONDS = 0.05

DOWNTIMES_SECONDS = (0.05, 0.3, 1, 3, 8)


class Operator:
    """Performs the operations, and tells the clients when the cluster is healthy or split."""

    def __init__(self, setup: Setup, fleet: Fleet, clients: Clients, random: Random) -> None:
        self._setup, self._fleet, self._clients, self._random = setup, fleet, clients, random
        self._lost_names: list[str] = []
        """The killed members that will not return."""

    def available(self) -> list[str]:
        """Return the names of the operations that are possible now."""
        setup, hosts = self._setup, len(self._fleet.hosts())
        names = ["rolling_restart", "surge_rollout", "blue_green", "recycle_workers"]
        names += ["kill_process", "kill_one_by_one", "preempt_host"]
        names += ["scale_out"] * (hosts <= setup.hosts)
        names += ["scale_in"] * bool(self._removable_hosts())
        # Two majorities are impossible only while `expected` covers all running members.
        names += ["partition"] * 2 * (hosts <= setup.hosts or not setup.sets_expected)
        names += ["overwrite_bursts"] * ("partition" in names)
        if setup.has_disks and setup.has_fixed_names:
            names += ["full_stop", "power_failure", "power_failure_with_a_lost_disk"] * 2
        return names

    async def start_cluster(self) -> None:
        """Start all hosts at once, and write the first data."""
        await self._ready(self._spawn_hosts(range(self._setup.hosts)))
        await self._until(self._is_membership_settled, "the members find each other")
        await self._clients.fill(self._fleet.running[0])
        await self.recover()

    # Planned operations.

    async def rolling_restart(self) -> None:
        """Stop and replace one host at a time."""
        for host in self._shuffled(self._fleet.hosts()):
            await self._stop(self._fleet.on(host))
            await self._downtime()
            await self._ready(self._spawn_hosts([self._replacement(host)]))

    async def surge_rollout(self) -> None:
        """Replace one host at a time, starting each new host before the old host stops."""
        for host in self._shuffled(self._fleet.hosts()):
            if host not in self._setup.seed_hosts:
                await self._ready(self._spawn_hosts([self._fleet.new_host()]))
            await self._stop(self._fleet.on(host))
            if host in self._setup.seed_hosts:
                await self._ready(self._spawn_hosts([host]))

    async def blue_green(self) -> None:
        """Start new hosts, and stop all old hosts at once. The seed hosts then start again."""
        old, seeds = [*self._fleet.running], self._setup.seed_hosts
        new = [self._fleet.new_host() for _ in self._fleet.hosts()]
        await self._ready(self._spawn_hosts(new))
        await self._stop(old)
        await self._downtime()
        await self._ready(self._spawn_hosts(seeds))
        await self._stop(self._fleet.on(*new[: len(seeds)]))

    async def recycle_workers(self) -> None:
        """Restart a few processes on their hosts, as `max_requests` does."""
        for _ in range(3):
            process = self._random.choice(self._fleet.running)
            await self._stop([process])
            await self._ready([self._spawn(process.host, process.worker)])

    async def scale_out(self) -> None:
        """Add one or two hosts."""
        count = self._random.choice([1, 2])
        await self._ready(self._spawn_hosts([self._fleet.new_host() for _ in range(count)]))

    async def scale_in(self) -> None:
        """Stop some hosts at once."""
        hosts = self._removable_hosts()
        await self._stop(self._fleet.on(*hosts[: self._random.randint(1, len(hosts))]))

    async def full_stop(self) -> None:
        """Stop all processes at once, and start them again from their disks."""
        hosts = self._fleet.hosts()
        self._split()
        await self._stop(self._fleet.running)
        await self._start_staggered(hosts)

    # Observers.

    async def open_shell(self) -> None:
        """Start an observer with the service's settings. It runs the usual client."""
        await self.recover()
        await self._ready([self._fleet.spawn(self._fleet.new_host(), 0, observer=True)])

    async def close_shell(self) -> None:
        """Stop the observers, which must hand off their writes."""
        await self._check_shells()
        await self._stop(self._fleet.observers)

    async def lose_shell(self) -> None:
        """Let the observers vanish silently. The cluster counts as healthy throughout."""
        await self._check_shells()
        self._fleet.isolate(shell.host for shell in self._fleet.observers)
        await self._fleet.kill(self._fleet.observers)
        await trio.sleep(15)

    async def _check_shells(self) -> None:
        await self.recover()
        for shell in self._fleet.observers:
            if shell.node.shards().held or shell.node.mine(range(100)):
                raise ViolationError(f"the observer {shell.name} has taken work")

    # Faults.

    async def kill_process(self) -> None:
        """Kill a process, which its supervisor restarts."""
        await self.recover()
        await self._kill_and_restart(self._random.choice(self._fleet.running))
        await self.recover()

    async def kill_one_by_one(self) -> None:
        """Make a rolling restart of an application that does not handle `SIGTERM`."""
        await self.recover()
        for process in self._shuffled(self._fleet.running)[:3]:
            await self._kill_and_restart(process)
        await self.recover()

    async def preempt_host(self) -> None:
        """Take a host away without notice. Its address stays silent until the host returns."""
        await self.recover()
        host = self._random.choice(self._fleet.hosts())
        heal = self._fleet.isolate([host])
        await self._kill(self._fleet.on(host))
        await trio.sleep(self._random.choice([5, 20, 40]))
        replacement = self._replacement(host)
        if replacement == host:
            heal()
        await self._ready(self._spawn_hosts([replacement]))
        await self.recover()

    async def partition(self) -> None:
        """Split the hosts in two, and restart a process meanwhile."""
        await self.recover()
        hosts = self._shuffled(self._fleet.hosts())
        side = {*hosts[: self._random.randint(1, len(hosts) // 2)]}
        heal = self._fleet.isolate(side)
        self._split()
        self._clients.partition = Partition(current_time(), side)
        await trio.sleep(self._random.choice([2, 8, 18]))
        candidates = [each for each in self._fleet.running if self._can_rejoin(each, side)]
        minority = [each for each in candidates if each.host in side]
        if candidates:
            process = self._random.choice(minority or candidates)
            await self._random.choice([self._stop, self._kill])([process])
            await self._downtime()
            await self._ready([self._spawn(process.host, process.worker)])
        await trio.sleep(self._random.choice([3, 8]))
        self._clients.partition = None
        heal()
        await self.recover()

    async def overwrite_bursts(self) -> None:
        """Overwrite the same keys at several hosts, during an outage of one host and after it."""
        await self.recover()
        hosts = self._shuffled(self._fleet.hosts())[:3]
        writers = [self._random.choice(self._fleet.on(host)) for host in hosts]
        heal = self._fleet.isolate(hosts[:1])
        self._split()
        for process in self._shuffled(writers):
            await self._clients.overwrite(process)
        await self._downtime()
        heal()
        await self._clients.overwrite(self._random.choice(writers))
        await self.recover()

    async def power_failure(self, lost_disk: int | None = None) -> None:
        """Kill all processes at once in a burst of writes, and start them from their disks."""
        await self.recover()
        hosts = self._fleet.hosts()
        if lost_disk is not None:
            # `sync` does not wait for the disks of other members, unlike a sharded write.
            self._clients.pauses_plain_writes = True
            await trio.sleep(2)
        async with trio.open_nursery() as nursery:
            for process in self._fleet.running * 2:
                nursery.start_soon(self._write_sharded_forever, process)
            await trio.sleep(min(1.0, 20 * self._setup.commit_seconds))
            nursery.cancel_scope.cancel()
        if lost_disk is not None:
            await self._write_until_first_acknowledgement(lost_disk)
        self._split()
        await self._kill(self._fleet.running)
        self._clients.pauses_plain_writes = False
        await self._start_staggered([host for host in hosts if host != lost_disk])
        if lost_disk is not None:
            workers = range(self._setup.workers)
            await self._ready(
                [self._spawn(lost_disk, each, loses_disk=not each) for each in workers]
            )
        await self.recover()

    async def power_failure_with_a_lost_disk(self) -> None:
        """Make a power failure that destroys the disk of one process."""
        await self.power_failure(self._random.choice(self._fleet.hosts()))

    async def _write_until_first_acknowledgement(self, host: int) -> None:
        """Write sharded entries at `host`, and return while other commits may still be running."""
        process = next(each for each in self._fleet.running if each.host == host)

        async def write() -> None:
            await self._clients.put_new_sharded(process)
            nursery.cancel_scope.cancel()

        await trio.sleep(3 * self._setup.commit_seconds)
        async with trio.open_nursery() as nursery:
            for _ in range(12):
                nursery.start_soon(write)

    async def _write_sharded_forever(self, process: Process) -> None:
        while True:
            await trio.sleep(self._setup.commit_seconds * self._random.random())
            await self._clients.sharded_request(process)

    # Recovery.

    async def recover(self) -> None:
        """Wait until the cluster has recovered, and check all data."""
        fleet, clients = self._fleet, self._clients
        await self._until(self._is_membership_settled, "the members list each other as alive")
        await self._remove_lost_members()
        clients.healthy_since = min(clients.healthy_since, current_time() + SHARDED_LAG_SECONDS)
        began, clients.pauses_plain_writes = current_time(), True
        for process in (*fleet.observers, *fleet.running):
            await process.node.sync(acks="all", timeout=WAIT_TIMEOUT_SECONDS)
            clients.on_safe(process)
        clients.synced_at, clients.pauses_plain_writes = began, False
        clients.check_counter(fleet.running)
        for process in fleet.running:
            clients.check_plain(process, [*clients.plain.writes])
        await trio.sleep(SHARDED_LAG_SECONDS)
        clients.split_at = math.inf
        await self._until(
            lambda: not any(each.node.shards().lacking for each in fleet.running),
            "`lacking` returns to 0",
            interval=0.5,
        )
        reader = self._random.choice(fleet.running)
        await clients.check_sharded(reader, [*clients.sharded.writes], WAIT_TIMEOUT_SECONDS)

    async def await_expired_names(self) -> None:
        """Stop the clients, and check that every name with a deadline disappears everywhere."""
        running = self._fleet.running
        self._clients.is_idle = True
        # A deadline from a data directory waits until a clock has been stable for ten minutes.
        for _ in range(630 if self._setup.has_disks else 30):
            await trio.sleep(1)
            if not (names := [name for each in running for name in each.node.names("quota/")]):
                return
        raise ViolationError(f"names have outlived their deadlines: {sorted({*names})}")

    def _is_membership_settled(self) -> bool:
        names = {process.name for process in self._fleet.running}
        return all(
            process.node is not None and self._names(process, "alive", "suspect") == names
            for process in self._fleet.running
        )

    def _names(self, process: Process, *states: str) -> set[str]:
        members = process.node.members()
        return {each.name for each in members if each.state in states and not each.observer}

    async def _remove_lost_members(self) -> None:
        """Run `force-leave` on the newest member, as the manual says for members that are lost."""
        names, self._lost_names = self._lost_names, []
        running = self._fleet.running

        def still_listed() -> list[str]:
            return [n for n in names if any(n in self._names(each, "failed") for each in running)]

        if names and self._setup.sets_expected and self._random.random() < 0.5:
            return
        await trio.sleep(2 * bool(names))
        for name in still_listed():
            try:
                running[-1].node.force_leave(name)
            except ValueError as error:
                raise ViolationError(f"force-leave failed at {running[-1].name}: {error}") from None
        await self._until(lambda: not still_listed(), "force-leave takes effect everywhere")

    # Steps.

    def _spawn(self, host: int, worker: int, *, loses_disk: bool = False) -> Process:
        self._clients.healthy_since = math.inf
        return self._fleet.spawn(host, worker, loses_disk=loses_disk)

    def _spawn_hosts(self, hosts: Iterable[int]) -> list[Process]:
        return [self._spawn(host, each) for host in hosts for each in range(self._setup.workers)]

    async def _start_staggered(self, hosts: list[int]) -> None:
        started = []
        for host in self._shuffled(hosts):
            await self._downtime()
            started += self._spawn_hosts([host])
        await self._ready(started)

    async def _ready(self, processes: list[Process]) -> None:
        await self._until(lambda: all(each.is_ready for each in processes), "new members are ready")

    async def _stop(self, processes: Iterable[Process]) -> None:
        async def stop(process: Process) -> None:
            with trio.move_on_after(MAX_LEAVE_SECONDS) as timeout:
                await self._fleet.stop(process)
            if timeout.cancelled_caught:
                raise ViolationError(f"{process.name} has not left after {MAX_LEAVE_SECONDS} s")
            self._clients.on_safe(process)

        self._clients.healthy_since = math.inf
        async with trio.open_nursery() as nursery:
            for process in [*processes]:
                nursery.start_soon(stop, process)

    async def _kill(self, processes: Iterable[Process]) -> None:
        processes = [*processes]
        self._clients.healthy_since = math.inf
        if not self._setup.has_fixed_names:
            self._lost_names += [process.name for process in processes]
        await self._fleet.kill(processes)

    async def _kill_and_restart(self, process: Process) -> None:
        await self._kill([process])
        await self._downtime()
        await self._ready([self._spawn(process.host, process.worker)])

    def _split(self) -> None:
        self._clients.healthy_since = math.inf
        self._clients.split_at = min(self._clients.split_at, current_time())

    def _replacement(self, host: int) -> int:
        """Return the host on which the processes of `host` start again."""
        is_fixed = self._setup.has_fixed_names or host in self._setup.seed_hosts
        return host if is_fixed else self._fleet.new_host()

    def _removable_hosts(self) -> list[int]:
        """Return hosts without which two hosts and a majority of `expected` still remain."""
        setup, hosts = self._setup, self._fleet.hosts()
        minimum = max(2, setup.hosts // 2 + 1 if setup.sets_expected else 0)
        return [host for host in hosts if host not in setup.seed_hosts][: len(hosts) - minimum]

    def _can_rejoin(self, process: Process, side: set[int]) -> bool:
        """Return whether a restart of `process` in a partition finds its disk or another member."""
        setup = self._setup
        others = [
            other
            for other in self._fleet.running
            if other is not process and (other.host in side) == (process.host in side)
        ]
        if setup.has_disks and setup.has_fixed_names:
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

    async def _until(
        self, is_done: Callable[[], bool], what: str, interval: float = POLL_SECONDS
    ) -> None:
        deadline = current_time() + WAIT_TIMEOUT_SECONDS
        while not is_done():
            if current_time() > deadline:
                states = {p.name: p.node and p.node.readiness.reason for p in self._fleet.running}
                raise ViolationError(f"timed out waiting until {what}; readiness: {states}")
            await trio.sleep(interval)
