"""The interface of a scenario, and the steps that several scenarios share.

A random history spends ten CPU seconds on traffic, and rarely restarts a member within milliseconds
of a deadline. A scenario creates one such moment on purpose, and has almost no other traffic. The
checks are those of the histories, so a scenario needs no knowledge of the bugs that it should find.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from random import Random

import trio

from tests.deployments import allowances
from tests.deployments.clients import Clients
from tests.deployments.fleet import MAX_HOSTS, Process
from tests.deployments.operations import Operator
from tests.deployments.setups import Setup
from tests.deployments.timeline import Timeline

MIN_DELAY_SECONDS = 0.0003
"""Less than the latency of a datagram."""


def draw_cheap_setup(random: Random) -> Setup:
    """Return a setup with three processes and little data."""
    return replace(
        Setup.draw(random, is_small=True),
        hosts=3,
        workers=1,
        large_host=None,
        is_large=False,
        uses_exact_limits=False,
    )


def make_durable(setup: Setup) -> Setup:
    """Return `setup` with processes that restart from their data directories."""
    handicap = "nothing" if setup.handicap == "no disk" else setup.handicap
    return replace(setup, has_disks=True, has_fixed_names=True, handicap=handicap)


class Scenario(ABC):
    """A short history that aims at one critical moment."""

    VARIANTS: tuple[str, ...]
    """The ways to reach the moment. The seed also varies the setup and the timing."""

    EXPIRY_TOLERANCE_SECONDS = allowances.EXPIRY_TOLERANCE_SECONDS

    def __init__(self, timeline: Timeline, clients: Clients, random: Random) -> None:
        self._timeline = timeline
        self._clients = clients
        self._random = random
        self._fleet = timeline.fleet
        self._setup = timeline.setup
        self._operator = Operator(timeline, clients, random)
        self._orchestrator = self._operator.orchestrator
        self._recovery = self._operator.recovery

    @staticmethod
    @abstractmethod
    def adjust_setup(setup: Setup, variant: str, random: Random) -> Setup:
        """Return `setup` with the properties that `variant` needs."""

    @staticmethod
    def draw_thresholds(_variant: str, _random: Random) -> dict[str, object]:
        """Return the thresholds to set in addition to those of `thresholds.py`."""
        return {}

    async def run(self, variant: str) -> None:
        """Start a cluster, play `variant`, and check all data."""
        await self._operator.start_cluster()
        await self._play(variant)
        await self._recovery.recover()
        await self._recovery.check_agreement()

    @abstractmethod
    async def _play(self, variant: str) -> None:
        """Create the critical moment in a healthy cluster."""

    def _shuffled_members(self) -> list[Process]:
        """Return the running members whose nodes have started, in random order."""
        members = [each for each in self._fleet.running if each.node]
        self._random.shuffle(members)
        return members

    def _draw_delay(self, limit: float) -> float:
        """Return up to `limit` seconds, such that every order of magnitude is equally likely."""
        return math.exp(self._random.uniform(math.log(MIN_DELAY_SECONDS), math.log(limit)))

    @contextmanager
    def _outage(self, *hosts: int, **options: bool) -> Iterator[None]:
        """Cut `hosts` off during the block. `options` are those of `SimulatedFleet.cut`."""
        others = set(range(MAX_HOSTS)).difference(hosts)
        with self._timeline.fault(f"outage of the hosts {list(hosts)} {options}", is_split=True):
            heal = self._fleet.cut(set(hosts), others, **options)
            yield
            heal()

    async def _restart(self, processes: list[Process], downtime: float, *, kill=False) -> None:
        """Stop or kill `processes` together, start them again, and wait for their readiness."""
        orchestrator = self._orchestrator
        is_shutdown = len(processes) == len(self._fleet.running)
        fault = self._timeline.fault(f"downtime of {processes}", is_split=is_shutdown)
        with fault if kill or is_shutdown else nullcontext():
            await (orchestrator.kill if kill else orchestrator.stop)(processes)
            await trio.sleep(downtime)
            await orchestrator.start(*(each.host for each in processes))
            await orchestrator.wait_until_ready()

    async def _write_some(self, process: Process) -> None:
        """Change data of every kind at `process`."""
        clients = self._clients
        await clients.maps.request(process)
        clients.values.change_all(process)
        async with trio.open_nursery() as nursery:
            for _ in range(6 * self._setup.uses_shards):
                nursery.start_soon(clients.shards.request, process)
