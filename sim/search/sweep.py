"""Runs the plans of many seeds in parallel and returns each result as plain data.

Seeds are sent to the workers in batches. Workers are spawned rather than forked, so they inherit no
state from the parent. Between runs, a worker checks whether the sweep has been stopped.
"""

import gc
import multiprocessing
import signal
import traceback
from collections.abc import Callable, Generator, Iterable, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from itertools import islice
from multiprocessing.synchronize import Event
from time import perf_counter
from typing import Any

lazy from distributed import CancelledError, Client, LocalCluster, as_completed
lazy from distributed.comm import get_address_host_port
lazy from distributed.scheduler import KilledWorker

from coterie.node.platform import MAX_POOL_WORKERS, blocked_signals
from coterie.sim.canaries import planted
from coterie.sim.errors import SimError
from coterie.sim.plans.plan import VERSION
from coterie.sim.plans.runner import NO_CRASH, run_plan
from coterie.sim.plans.saved_plans import SavedPlan
from coterie.sim.search.coverage import MarkCollector
from coterie.sim.search.swarm import generate_plan

MAX_BATCH_SEEDS = 5

Row = dict[str, Any]
"""The result of one seed: see `run_seed`."""

RowBatches = Generator[list[Row]]
"""The rows of each batch as it ends; closing the generator stops the workers."""

Batches = Iterable[Sequence[int]]


class WorkersLostError(SimError):
    """A worker process died, so its seeds have no result."""


class UnreachableError(SimError):
    """No usable Dask cluster responded at the address."""


def run_seed(seed: int, saved: SavedPlan | None = None) -> Row:
    """Run `saved`, or else a generated plan, with `seed`. An exception counts as a failure.

    The keys are a released format. `verdict` is "held", "broken" after a violation, or "crashed"
    after an exception. `words` describes the violated invariant, and `marks` counts the situations
    that the run has covered.
    """
    plan = generate_plan(seed) if saved is None else replace(saved.plan, seed=seed)
    collector = MarkCollector(plan)
    started_at = perf_counter()
    result: Row = {"version": VERSION, "seed": seed, "verdict": "held"}
    try:
        with planted("" if saved is None else saved.canary):
            outcome = run_plan(plan, after_boot=collector.begin)
        marks = collector.collect(outcome)
    except Exception as error:  # noqa: BLE001  # The row must identify the seed for any error.
        result |= {"verdict": "crashed", "invariant": NO_CRASH.name, "words": NO_CRASH.words}
        frame = traceback.extract_tb(error.__traceback__)[-1]
        detail = f"{type(error).__name__}: {error} ({frame.name}, line {frame.lineno})"
        return result | {"detail": detail, "wall_seconds": round(perf_counter() - started_at, 3)}
    for violation in outcome.violations[:1]:
        verdict = "crashed" if violation.__cause__ else "broken"
        result |= {"verdict": verdict, **violation.to_data()}
    report = outcome.simulation._driver.checkers.report
    return result | {
        "trace_hash": outcome.trace_hash,
        "messages": outcome.simulation.messages,
        "virtual_seconds": outcome.simulation.now,
        "wall_seconds": round(outcome.wall_seconds, 3),
        "marks": marks,
        "checks": dict(sorted(report.checks.items())),
        "exemptions": dict(sorted(report.exemptions.items())),
    }


def run_batch(
    seeds: Sequence[int],
    keep_going: bool,
    is_stopped: Callable[[], bool],
    saved: SavedPlan | None = None,
) -> list[Row]:
    """Run `seeds` until the sweep is stopped or, unless `keep_going` is set, a seed fails."""
    rows: list[Row] = []
    for seed in seeds:
        if is_stopped():
            break
        rows.append(run_seed(seed, saved))
        # Collect only between runs, because each run discards its entire heap.
        gc.collect()
        if rows[-1]["verdict"] != "held" and not keep_going:
            break
    return rows


def split_into_batches(seeds: Sequence[int], jobs: int) -> list[Sequence[int]]:
    """Split `seeds`, in order, into batches small enough that every job gets several."""
    size = max(1, min(MAX_BATCH_SEEDS, len(seeds) // (4 * jobs)))
    return [seeds[start : start + size] for start in range(0, len(seeds), size)]


# Local workers.

_stop: Event | None = None


def _init_worker(stop: Event) -> None:
    """Initialize a worker. Ctrl-C reaches every process, but only the parent handles it."""
    global _stop  # noqa: PLW0603  # Set once, before the first batch.
    _stop = stop
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.disable()
    gc.freeze()


def _run_local_batch(seeds: Sequence[int], keep_going: bool, saved: SavedPlan | None) -> list[Row]:
    return run_batch(seeds, keep_going, lambda: _stop is not None and _stop.is_set(), saved)


def _sigint_blocked() -> AbstractContextManager[None]:
    """Block SIGINT while a worker starts.

    The worker inherits the signal mask. Otherwise, a Ctrl-C before `_init_worker` would print a
    traceback.
    """
    return blocked_signals({signal.SIGINT})


def run_locally(
    work: Batches, jobs: int, *, keep_going: bool, saved: SavedPlan | None = None
) -> RowBatches:
    """Run the batches in local worker processes.

    Closing the generator stops each worker after its current seed. Ctrl-C does the same, but still
    yields the finished rows. Raises `WorkersLostError` if a worker dies.
    """
    context = multiprocessing.get_context("spawn")
    stop = context.Event()
    remaining = iter(work)
    with ProcessPoolExecutor(min(jobs, MAX_POOL_WORKERS), context, _init_worker, (stop,)) as pool:
        # Queue only two batches per worker, because pending batches must be cancelled on exit.
        running: set[Future[list[Row]]] = set()
        try:
            for seeds in islice(remaining, 2 * jobs):
                with _sigint_blocked():
                    running.add(pool.submit(_run_local_batch, seeds, keep_going, saved))
            while running:
                done, running = wait(running, return_when=FIRST_COMPLETED)
                for future in done:
                    for seeds in islice(remaining, 1):
                        with _sigint_blocked():
                            running.add(pool.submit(_run_local_batch, seeds, keep_going, saved))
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


# Dask workers.

DASK_CONNECT_TIMEOUT_SECONDS = 10.0


def _run_dask_batch(seeds: Sequence[int], keep_going: bool, saved: SavedPlan | None) -> list[Row]:
    return run_batch(seeds, keep_going, lambda: False, saved)


def run_on_dask(
    work: Batches, address: str, jobs: int, *, keep_going: bool, saved: SavedPlan | None = None
) -> RowBatches:
    """Run the batches on a Dask cluster. The address `local` starts `jobs` local processes.

    Raises:
        UnreachableError: The cluster is unreachable or stops, or its workers cannot import coterie.
        ModuleNotFoundError: The `dask` extra is not installed.
    """
    with ExitStack() as stack:
        client = _connect(stack, address, jobs)
        try:
            futures = client.map(
                _run_dask_batch, list(work), keep_going=keep_going, saved=saved, pure=False
            )
            for future in as_completed(futures, loop=client.loop):
                yield future.result()
        except (OSError, ImportError, CancelledError, KilledWorker) as error:
            raise _unreachable(address, error) from None


def _connect(stack: ExitStack, address: str, jobs: int) -> Any:
    try:
        target = address
        if address != "local" and not address.startswith("inproc:"):
            # Check the address first: a client with an invalid one logs an error again when freed.
            get_address_host_port(address)
        if address == "local":
            cluster = LocalCluster(jobs, threads_per_worker=1, dashboard_address=None)
            target = stack.enter_context(cluster)
        return stack.enter_context(
            Client(target, timeout=DASK_CONNECT_TIMEOUT_SECONDS, set_as_default=False)
        )
    except (OSError, ValueError) as error:  # ValueError: an unknown kind of address
        raise _unreachable(address, error) from None


def _unreachable(address: str, error: Exception) -> UnreachableError:
    reason = str(error).partition("\n")[0] or type(error).__name__
    return UnreachableError(f"no Dask cluster can be used at {address or 'no address'}: {reason}")
