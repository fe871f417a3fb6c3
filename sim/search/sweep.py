"""Plays the plans of many seeds in many processes, and returns the result of each as plain data.

Seeds are sent to the workers in batches. A worker is spawned, not forked, so it inherits no memory
of the first process. Between two runs it checks whether the sweep was stopped.
"""

from __future__ import annotations

import gc
import multiprocessing
import signal
import traceback
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from contextlib import ExitStack, contextmanager
from itertools import islice
from multiprocessing.synchronize import Event
from time import perf_counter
from typing import Any

from coterie.sim.errors import SimError
from coterie.sim.plans.crash import NO_CRASH
from coterie.sim.plans.plan import VERSION
from coterie.sim.plans.runner import play
from coterie.sim.search.coverage import Marks
from coterie.sim.search.swarm import draw

BATCH = 5
"""Limit on the seeds in a batch."""

Row = dict[str, Any]
"""The result of one seed: see `row`."""

Rows = Generator[list[Row], None, None]
"""The rows of each batch as it ends; closing the generator stops the workers."""

Batches = Iterable[Sequence[int]]


class WorkersLostError(SimError):
    """Worker processes died: the seeds that they were playing have no result."""


class UnreachableError(SimError):
    """No usable Dask cluster answers at the address."""


def row(seed: int) -> Row:
    """Play the plan of a seed. An exception from our own code counts as a failure."""
    plan = draw(seed)
    marks = Marks(plan)
    began = perf_counter()
    result: Row = {"version": VERSION, "seed": seed, "verdict": "held"}
    try:
        outcome = play(plan, begin=marks.begin)
        met = marks.of(outcome)
    except Exception as error:  # noqa: BLE001  # whatever it is, the row must name the seed
        result |= {"verdict": "crashed", "invariant": NO_CRASH.name, "words": NO_CRASH.words}
        where = traceback.extract_tb(error.__traceback__)[-1]
        detail = f"{type(error).__name__}: {error} ({where.name}, line {where.lineno})"
        return result | {"detail": detail, "wall_seconds": round(perf_counter() - began, 3)}
    for violation in outcome.violations[:1]:
        verdict = "crashed" if violation.__cause__ else "broken"
        result |= {"verdict": verdict, **violation.to_data()}
    report = outcome.simulation._world.watch.report
    return result | {
        "trace_hash": outcome.trace_hash,
        "messages": outcome.simulation.messages,
        "virtual_seconds": outcome.simulation.now,
        "wall_seconds": round(outcome.wall_seconds, 3),
        "marks": met,
        "checks": dict(sorted(report.checks.items())),
        "exemptions": dict(sorted(report.exemptions.items())),
    }


def batch(seeds: Sequence[int], go_on: bool, stopped: Callable[[], bool]) -> list[Row]:
    """Play a batch until the sweep is stopped or, unless `go_on`, a seed fails."""
    rows: list[Row] = []
    for seed in seeds:
        if stopped():
            break
        rows.append(row(seed))
        gc.collect()  # between runs, not during one: a run creates and drops its whole heap
        if rows[-1]["verdict"] != "held" and not go_on:
            break
    return rows


def batches(seeds: Sequence[int], jobs: int) -> list[Sequence[int]]:
    """Split the seeds, in order, into batches so small that every job gets several."""
    size = max(1, min(BATCH, len(seeds) // (4 * jobs)))
    return [seeds[start : start + size] for start in range(0, len(seeds), size)]


# Processes of this machine.

_stop: Event | None = None


def _begin(stop: Event) -> None:
    """Prepare a worker. Ctrl-C reaches all processes, and only the first one handles it."""
    global _stop  # noqa: PLW0603  # set once, before any batch comes
    _stop = stop
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.disable()
    gc.freeze()


def _batch(seeds: Sequence[int], go_on: bool) -> list[Row]:
    return batch(seeds, go_on, lambda: _stop is not None and _stop.is_set())


@contextmanager
def _shielded() -> Iterator[None]:
    """Block SIGINT while a worker is started. The worker inherits the blocked signal; otherwise a
    Ctrl-C before `_begin` would print a traceback.
    """
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def here(work: Batches, jobs: int, *, go_on: bool) -> Rows:
    """Play the batches in processes of this machine.

    Closing the generator stops each worker after its current seed. So does Ctrl-C, after which the
    finished rows still arrive. `WorkersLostError` when a worker died.
    """
    context = multiprocessing.get_context("spawn")
    stop = context.Event()
    rest = iter(work)
    with ProcessPoolExecutor(jobs, context, _begin, (stop,)) as pool:
        # Two batches per worker and no more: at the end, waiting ones have to be cancelled.
        running: set[Future[list[Row]]] = set()
        try:
            for seeds in islice(rest, 2 * jobs):
                with _shielded():
                    running.add(pool.submit(_batch, seeds, go_on))
            while running:
                done, running = wait(running, return_when=FIRST_COMPLETED)
                for future in done:
                    for seeds in islice(rest, 1):
                        with _shielded():
                            running.add(pool.submit(_batch, seeds, go_on))
                    yield future.result()
        except KeyboardInterrupt:
            stop.set()
            for future in running:
                if not future.cancel():
                    yield future.result()
            raise
        except BrokenProcessPool:
            raise WorkersLostError("a worker died, perhaps because memory ran out") from None
        finally:
            stop.set()


# A cluster of machines.

CONNECT_SECONDS_MAX = 10.0
"""Limit on the real seconds until a Dask cluster answers."""


def _remote(seeds: Sequence[int], go_on: bool) -> list[Row]:
    return batch(seeds, go_on, lambda: False)


def there(work: Batches, address: str, jobs: int, *, go_on: bool) -> Rows:
    """Play the batches on the workers of a Dask cluster.

    The address `local` starts a cluster of `jobs` processes on this machine. `UnreachableError`
    when no cluster answers, when it stops, or when its workers have no coterie;
    `ModuleNotFoundError` when the extra is not installed.
    """
    from distributed import CancelledError, as_completed
    from distributed.scheduler import KilledWorker

    with ExitStack() as stack:
        client = _client(stack, address, jobs)
        try:
            futures = client.map(_remote, list(work), go_on=go_on, pure=False)
            for future in as_completed(futures, loop=client.loop):
                yield future.result()
        except (OSError, ImportError, CancelledError, KilledWorker) as error:
            raise _unreachable(address, error) from None


def _client(stack: ExitStack, address: str, jobs: int) -> Any:
    from distributed import Client, LocalCluster
    from distributed.comm import get_address_host_port

    try:
        where = address
        if address != "local" and not address.startswith("inproc:"):
            # Check the address first: a client with an invalid one logs an error again when freed.
            get_address_host_port(address)
        if address == "local":
            cluster = LocalCluster(jobs, threads_per_worker=1, dashboard_address=None)
            where = stack.enter_context(cluster)
        return stack.enter_context(Client(where, timeout=CONNECT_SECONDS_MAX, set_as_default=False))
    except (OSError, ValueError) as error:  # ValueError: an unknown kind of address
        raise _unreachable(address, error) from None


def _unreachable(address: str, error: Exception) -> UnreachableError:
    why = str(error).partition("\n")[0] or type(error).__name__
    return UnreachableError(f"no Dask cluster can be used at {address or 'no address'}: {why}")
