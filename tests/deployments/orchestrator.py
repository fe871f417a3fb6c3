"""Starts and stops processes like an orchestrator, which knows only whether they are ready."""

from collections.abc import Iterable

import trio

from tests.deployments.allowances import MAX_LEAVE_SECONDS
from tests.deployments.clients import Clients
from tests.deployments.fleet import Process
from tests.deployments.timeline import Timeline


class Orchestrator:
    """The steps of which operations and faults consist."""

    def __init__(self, timeline: Timeline, clients: Clients) -> None:
        self._timeline, self._clients = timeline, clients
        self._fleet, self._setup = timeline.fleet, timeline.setup
        self.failed_host: int | None = None
        """The host whose processes were killed, until they have been started again."""
        self.is_shutting_down = False

    def spawn(self, host: int, worker: int, *, observer: bool = False) -> Process:
        process = self._fleet.spawn(host, worker, observer=observer)
        self._timeline.lost_names.discard(process.name)
        self._timeline.record_step(f"start {'the observer ' * observer}{process} on host {host}")
        self._clients.on_spawned(process)
        return process

    async def start(self, *hosts: int) -> None:
        """Start the workers that are missing on `hosts`."""
        await self._timeline.wait_until(lambda: self.failed_host not in hosts, "the host is back")
        for host in hosts:
            for worker in self._setup.workers_on(host):
                if all(each.worker != worker for each in self._fleet.on(host)):
                    self.spawn(host, worker)

    async def wait_until_ready(self) -> None:
        await self._timeline.wait_until(
            lambda: self.failed_host is None and all(p.is_ready for p in self._fleet.running),
            "all members are ready",
        )

    async def stop_hosts(self, *hosts: int, task_status=trio.TASK_STATUS_IGNORED) -> None:
        """Stop the processes on `hosts` as soon as all processes are ready."""
        await self.wait_until_ready()
        await self.stop(self._fleet.on(*hosts), task_status)

    async def stop(self, processes: list[Process], task_status=trio.TASK_STATUS_IGNORED) -> None:
        """Stop `processes` now, and wait until they have exited."""
        self._timeline.record_step(f"stop {processes}")
        self._fleet.stop(processes)
        task_status.started()
        with trio.move_on_after(MAX_LEAVE_SECONDS):
            await _wait_for_exit(processes)
            return
        self._timeline.fail(f"{processes} have not all left after {MAX_LEAVE_SECONDS} s")

    async def restart(self, processes: list[Process]) -> None:
        """Stop `processes` together, and start them again in their places."""
        await self.stop(processes)
        for process in processes:
            self.spawn(process.host, process.worker)

    async def kill(self, processes: list[Process], lost_disks: Iterable[Process] = ()) -> None:
        """Kill `processes`, and destroy the disks of `lost_disks`."""
        # A leaver may never start again, so its disk does not help.
        restarting = self._fleet.running if self._setup.is_durable else []
        destroyed = {*lost_disks, *(each for each in processes if each not in restarting)}
        self._fleet.kill(processes)
        self._timeline.lost_names.update(each.name for each in processes)
        if destroyed:
            self._clients.ledger.excuse_losses(len(destroyed))
            self._clients.shards.excuse_losses()
        await _wait_for_exit(processes)
        for process in lost_disks:
            self._timeline.lost_disks.add(process.name)
            self._fleet.destroy_disk(process.host, process.worker)


async def _wait_for_exit(processes: list[Process]) -> None:
    for process in processes:
        await process.exited.wait()
