"""The faults that strike at a random moment of a rollout or a shutdown."""

from functools import partial
from random import Random

import trio

from tests.deployments.allowances import MAX_BRIEF_FAULT_SECONDS
from tests.deployments.fleet import Process
from tests.deployments.orchestrator import Orchestrator
from tests.deployments.timeline import Timeline

INTERRUPTIONS = ("outage", "broken_link", "pause")

FAULTS = ("kill", "lost_host", "lost_disk", *INTERRUPTIONS)

DELAYS_SECONDS = (0.003, 0.03, 0.3, 2)
"""The scales of the time between a step of an operation and the fault."""

DURATIONS_SECONDS = (0.3, 1, 1, 4, 4, 7)

LONG_DURATIONS_SECONDS = (12, 18)
"""These outlast the search of a starting member, but not the time limit of a leave (P3)."""

DOWNTIMES_SECONDS = (0.05, 0.3, 1, 3, 6)


class Injector:
    """Injects a fault, and restarts the processes that it has killed."""

    def __init__(self, timeline: Timeline, orchestrator: Orchestrator, random: Random) -> None:
        self._timeline, self._orchestrator, self._random = timeline, orchestrator, random
        self._fleet, self._setup = timeline.fleet, timeline.setup

    async def inject(self, fault: str, countdown: trio.CancelScope) -> None:
        """Inject `fault` shortly after a random step, or after `countdown` has been cancelled."""
        random = self._random
        with countdown:
            for _ in range(random.randrange(3 * self._setup.size)):
                await self._timeline.next_step.wait()
        await trio.sleep(random.random() * random.choice(DELAYS_SECONDS))
        # The latest process in each place stands for its disk.
        places = {(p.host, p.worker): p for p in self._fleet.processes if not p.is_observer}
        members = [each for each in places.values() if each in self._fleet.alive]
        if not members or (fault == "lost_disk" and self._orchestrator.is_shutting_down):
            members = [*places.values()]
        expendable = [p for p in members if self._setup.is_durable or self._has_other_host(p.host)]
        if fault in INTERRUPTIONS or not expendable:
            leavers = [each for each in members if each not in self._fleet.running]
            await self._interrupt(random.choice(members + leavers * len(members)), fault)
            return
        victims = [random.choice(expendable)]
        if fault == "lost_host":
            victims = [each for each in places.values() if each.host == victims[0].host]
        await self.crash(victims, fault)

    def _has_other_host(self, host: int) -> bool:
        others = (self._fleet.on(other) for other in self._fleet.hosts() if other != host)
        return any(all(each.is_ready for each in processes) for processes in others)

    async def _interrupt(self, victim: Process, fault: str) -> None:
        fleet = self._fleet
        durations = DURATIONS_SECONDS + LONG_DURATIONS_SECONDS * self._setup.forbids_bootstrap
        seconds = self._random.choice(durations)
        hosts, others = {victim.host}, [host for host in fleet.hosts() if host != victim.host]
        cut = partial(fleet.isolate, hosts)
        what = f"outage of the host {victim.host}"
        if fault == "pause":
            what = f"pause of {victim}"
        elif fault == "broken_link" and others:
            # Third members then have writes that the two hosts cannot send to each other.
            other = self._random.choice(others)
            cut = partial(fleet.cut, hosts, {other})
            what = f"broken link between the hosts {victim.host} and {other}"
        elif self._random.random() < 0.3:
            # This separates the new hosts of a rollout from the old ones.
            hosts.update(each.host for each in fleet.alive if each.host > victim.host)
            what = f"outage of the hosts {sorted(hosts)}"
        is_split = seconds > MAX_BRIEF_FAULT_SECONDS
        with self._timeline.fault(f"{what} for {seconds} s", is_split=is_split):
            if fault == "pause":
                await fleet.pause([victim], seconds)
            else:
                heal = cut()
                await trio.sleep(seconds)
                heal()

    async def crash(self, victims: list[Process], fault: str = "kill") -> None:
        """Kill `victims`, which share a host, and wait until their replacements are ready."""
        fleet, orchestrator, host = self._fleet, self._orchestrator, victims[0].host
        restarted = [each for each in victims if each in fleet.running]
        with self._timeline.fault(f"{fault} of {victims}", is_split=not self._has_other_host(host)):
            orchestrator.failed_host = host
            # A lost host is silent, whereas the port of a killed process refuses datagrams.
            heal = fleet.isolate([host] if fault == "lost_host" else [])
            alive = [each for each in victims if each in fleet.alive]
            await orchestrator.kill(alive, lost_disks=[] if fault == "kill" else victims)
            await trio.sleep(self._random.choice(DOWNTIMES_SECONDS))
            heal()
            orchestrator.failed_host = None
            for process in [] if orchestrator.is_shutting_down else restarted:
                orchestrator.spawn(host, process.worker)
            await orchestrator.wait_until_ready()
