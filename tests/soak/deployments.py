"""Runs the setups, operations and checks of `tests/deployments` on real processes.

Loopback has neither packet loss nor a low bandwidth, so a large setup gets more data instead.
"""

import re
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random
from threading import Event

import trio

from coterie.node.errors import leaf_exceptions
from tests.deployments.allowances import WAIT_TIMEOUT_SECONDS
from tests.deployments.clients import Clients
from tests.deployments.fleet import Process
from tests.deployments.operations import Operator
from tests.deployments.setups import Setup
from tests.deployments.timeline import Timeline, ViolationError
from tests.soak.fleet import RealFleet

CONCURRENT_HISTORIES = 3
"""A history spends most of its time waiting for timeouts, so several can share a host."""

MAX_OPERATIONS = 3

LOCAL_EVERY = 5
"""A history whose seed is a multiple of this number has `Config.local` workers on one host."""

LOCAL_OPERATIONS = ("recycle_workers", "recycle_workers+kill", "rolling_restart", "full_stop")

BALLAST = {f"key {number}": f"{number}".ljust(25_000) for number in range(200)}
"""The additional entries of a large setup, in both a replicated map and a sharded map."""

ERROR_LINE_PATTERN = re.compile(r"^(?:\S+ \S+ (?:ERROR|CRITICAL) |Traceback).*", re.MULTILINE)

Plan = Callable[[list[str]], str | None]
"""Chooses the next of the available operations, or returns None to end the history."""


def run_deployments(seed: int, seconds: float) -> list[str]:
    """Run the histories from `seed` on, and return the violations.

    The operations that have run least often go first. After `seconds` seconds, each history ends
    as soon as it has performed an operation.
    """
    deadline, seeds, is_cancelled = time.monotonic() + seconds, count(seed), Event()
    started: Counter[str] = Counter()

    def is_over() -> bool:
        return is_cancelled.is_set() or time.monotonic() > deadline

    def run_histories() -> list[str]:
        findings = []
        while not is_over():
            turns = count()

            def plan(available: list[str], turns: Iterator[int] = turns) -> str | None:
                turn = next(turns)
                if turn == MAX_OPERATIONS or (turn and is_over()):
                    return None
                name = min(reversed(available), key=lambda each: started[_base_name(each)])
                started[_base_name(name)] += 1
                return name

            findings += run_history(next(seeds), plan)
        return findings

    with ThreadPoolExecutor(CONCURRENT_HISTORIES) as pool:
        try:
            futures = [pool.submit(run_histories) for _ in range(CONCURRENT_HISTORIES)]
            findings = [finding for future in futures for finding in future.result()]
        finally:
            is_cancelled.set()
    print(f"operations: {dict(started)}", flush=True)
    return findings


def fixed_plan(operations: Iterable[str]) -> Plan:
    """Return a plan that performs `operations` in order."""
    remaining = iter(operations)
    return lambda _: next(remaining, None)


def run_history(seed: int, plan: Plan, **overrides: object) -> list[str]:
    """Run a history and return its violations. `overrides` replace fields of the drawn setup."""
    random, is_local = Random(f"deployment {seed}"), seed % LOCAL_EVERY == 0
    setup = replace(Setup.draw(random, is_small=False), loss=0, commit_seconds=0.02, **overrides)
    if is_local:
        setup = replace(setup, has_fixed_names=True, workers=1, large_host=None, handicap="nothing")
        setup = replace(setup, sets_expected=False, uses_exact_limits=False)
    directory = Path(tempfile.mkdtemp(prefix="coterie-soak-"))
    counts, performed, failures = Counter(), [], []

    def log_step(line: str) -> None:
        with (directory / "operations").open("a") as file:
            print(time.strftime("%T"), line, file=file)

    async def perform() -> None:
        async with trio.open_nursery() as nursery:
            with closing(RealFleet(setup, nursery, directory, is_local=is_local)) as fleet:
                timeline = Timeline(fleet, log_step)
                timeline.counts = counts
                clients = Clients(timeline, Random(f"clients {seed}"), directory)
                try:
                    await operate(fleet, Operator(timeline, clients, random))
                finally:
                    nursery.cancel_scope.cancel()

    async def operate(fleet: RealFleet, operator: Operator) -> None:
        await operator.start_cluster()
        if setup.is_large:
            await _write_ballast(fleet.running[0])
        while name := plan(_list_possible(operator, is_local=is_local)):
            performed.append(name)
            await operator.perform(name)
        await operator.finish()
        for process in fleet.running if setup.is_large else ():
            await _check_ballast(process)

    try:
        trio.run(perform)
    except Exception as error:  # noqa: BLE001  # an unexpected error of a call is a finding too
        failures += map(repr, leaf_exceptions(error))
    for log in sorted(directory.glob("*.log")):
        failures += [f"{log.name}: {line}" for line in ERROR_LINE_PATTERN.findall(log.read_text())]
    command = " ".join(["--history", str(seed), "--operations", *performed])
    outcome = f"FAILED, logs in {directory}" if failures else "passed"
    kind = "Config.local, " * is_local
    print(
        f"{command}: {outcome}", f"{kind}{setup}", dict(counts), *failures, sep="\n  ", flush=True
    )
    if not failures:
        shutil.rmtree(directory)
    return [f"history {seed}: {failure}" for failure in failures]


def _list_possible(operator: Operator, *, is_local: bool) -> list[str]:
    available = operator.available()
    if is_local:
        return [name for name in LOCAL_OPERATIONS if _base_name(name) in available]
    return [operator.draw([name]) for name in available]


def _base_name(operation: str) -> str:
    return operation.partition("+")[0]


async def _write_ballast(process: Process) -> None:
    for key, value in BALLAST.items():
        process.node.map("ballast").put(key, value)
        await process.node.sharded("sharded ballast").put(key, value)
    await process.node.sync(acks="all", timeout=WAIT_TIMEOUT_SECONDS)


async def _check_ballast(process: Process) -> None:
    plain = {key: process.node.map("ballast").get(key) for key in BALLAST}
    table = process.node.sharded("sharded ballast")
    sharded = await table.get_many([*BALLAST], timeout=WAIT_TIMEOUT_SECONDS)
    for kind, found in ("replicated", plain), ("sharded", sharded):
        if missing := [key for key, value in BALLAST.items() if found.get(key) != value]:
            raise ViolationError(f"{process.name} lacks {len(missing)} large {kind} entries")
