"""Checks that plans produce the same trace hashes in four differently configured processes.

Repeating a run within one process proves little. The iteration order of a set of strings depends on
the process's hash seed, ordering by `id` depends on the heap layout, and the timing of garbage
collection depends on earlier allocations. Every plan therefore runs in four fresh processes:

1. with hash seed 0;
2. with a random hash seed;
3. with a random hash seed, a perturbed heap and different garbage collector settings;
4. like the third, but under `-O`, which disables assertions.
"""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from inspect import getsource
from typing import NamedTuple

from coterie.sim.canaries import planted
from coterie.sim.plans.plan import Plan
from coterie.sim.plans.runner import run_plan

MAX_CONCURRENT_PROCESSES = 2
PROCESS_TIMEOUT_SECONDS = 300.0
"""Real time allowed for a process to run all plans. Nondeterminism can make a run endless."""


class Variant(NamedTuple):
    """The settings of one process."""

    name: str
    hash_seed: str
    heap_seed: int = 0
    """The seed passed to `perturb`, or 0 to leave the heap unchanged."""
    flags: tuple[str, ...] = ()


VARIANTS = (
    Variant("with hash seed 0", "0"),
    Variant("with a random hash seed", "random"),
    Variant("with another heap", "random", heap_seed=1),
    Variant("with another heap, under -O", "random", heap_seed=2, flags=("-O",)),
)
"""The process configurations. The first is the reference for the comparison."""


class Mismatch(NamedTuple):
    """A trace hash mismatch in one process. `plan` is the index of the plan."""

    plan: int
    variant: str
    expected: str
    actual: str


def find_mismatches(plans: Sequence[Plan], canary: str = "") -> list[Mismatch]:
    """Run `plans` in every variant, with `canary` planted if given, and return the mismatches."""
    request = json.dumps([plan.to_data() for plan in plans])
    results: list[list[str]] = []
    for first in range(0, len(VARIANTS), MAX_CONCURRENT_PROCESSES):
        with ExitStack() as stack:
            started = []
            for variant in VARIANTS[first : first + MAX_CONCURRENT_PROCESSES]:
                process = stack.enter_context(_spawn(variant, canary))
                # Killing a process that has already exited has no effect.
                stack.callback(process.kill)
                started.append(process)
                assert process.stdin is not None
                # `_read_hashes` reports a process that exited early.
                with suppress(BrokenPipeError), process.stdin as pipe:
                    pipe.write(request)
                process.stdin = None
            results += [_read_hashes(process, len(plans)) for process in started]
    expected = results[0]
    return [
        Mismatch(index, variant.name, expected[index], actual)
        for variant, hashes in zip(VARIANTS[1:], results[1:], strict=True)
        for index, actual in enumerate(hashes)
        if actual != expected[index]
    ]


def perturb(seed: int) -> object:
    """Perturb the heap layout and garbage collector settings. The caller must keep the result.

    The child process receives the source of this function and runs it before importing coterie, so
    the function must not refer to anything else in this module.
    """
    import gc
    from importlib import import_module
    from random import Random

    random = Random(seed)
    modules = "argparse ast calendar csv decimal difflib email fractions html locale mailbox"
    for name in random.sample(modules.split(), 5):
        import_module(name)
    padding = [bytearray(random.randrange(16, 900)) for _ in range(20_000)]
    objects = [(float(number), [number]) for number in range(20_000)]
    # Free some entries so that later allocations fill the gaps.
    for objects_list in (padding, objects):
        del objects_list[:: random.randrange(2, 5)]
    gc.set_threshold(*random.choice([(50, 3, 3), (97, 5, 2), (1_500, 2, 20)]))
    gc.freeze()
    return padding, objects


def main(canary: str) -> None:
    """Run the plans from standard input and print their hashes (child process entry point)."""
    with planted(canary):
        for data in json.load(sys.stdin):
            print(run_plan(Plan.from_data(data)).trace_hash)


def _spawn(variant: Variant, canary: str) -> subprocess.Popen[str]:
    setup = f"padding =  perturb({variant.heap_seed})\n" if variant.heap_seed else ""
    run_all = f"from coterie.sim.analysis.determinism import main\nmain({canary!r})\n"
    code = f"{getsource(perturb)}\n{setup}{run_all}"
    return subprocess.Popen(
        [sys.executable, *variant.flags, "-c", code],
        env=os.environ | {"PYTHONHASHSEED": variant.hash_seed},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def _read_hashes(process: subprocess.Popen[str], plan_count: int) -> list[str]:
    """Return the hashes printed by `process`. Raise `RuntimeError` unless every plan has one."""
    hashes = process.communicate(timeout=PROCESS_TIMEOUT_SECONDS)[0].split()
    if process.returncode or len(hashes) != plan_count:
        raise RuntimeError(
            f"a child process ran {len(hashes)} of {plan_count} plans; see its output above"
        )
    return hashes
