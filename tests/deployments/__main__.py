"""The deployment suite (`make deployments`): ordinary operations on simulated clusters.

Each seed determines a setup (`setups.py`), a series of operations (`operations.py`) and their
faults (`faults.py`). Whole nodes run on simulated hosts, while clients write and check what they
read (`clients.py`). Whenever a call confirms something, `promises.py` inspects the members and
disks, and `garbage.py` finds the expired data that they keep. Most histories lower the product's
thresholds (`thresholds.py`). `allowances.py` lists all that the suite avoids or excuses.

Before these histories, the program runs the short scenarios in `scenarios`, each of which aims at
one critical moment. It prints each run, and exits with 1 if any failed.
"""

import argparse
import os
import sys
from collections import Counter
from collections.abc import Sequence
from multiprocessing import Pool

from tests.deployments.history import Job
from tests.deployments.scenarios.catalog import SCENARIOS, count_seeds


def list_jobs(seeds: range, only: str | None) -> list[Job]:
    """Return the selected runs. The scenarios come first, because they find bugs sooner."""
    if only is None:
        jobs = list_jobs(seeds, "scenarios")
        first_jobs = [job for job in jobs if job.seed in seeds[: count_seeds(job.scenario)]]
        return first_jobs + list_jobs(seeds, "histories")
    if only == "histories":
        return [Job(seed) for seed in seeds]
    names = list(SCENARIOS) if only == "scenarios" else [only]
    return [Job(seed, name) for seed in seeds for name in names]


def parse_seeds(text: str) -> range:
    first, _, end = text.partition(":")
    return range(int(first), int(end or int(first) + 1))


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the histories, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.deployments", description=__doc__)
    parser.add_argument("--seeds", type=parse_seeds, default=range(200), metavar="FIRST[:END]")
    parser.add_argument("--only", choices=["histories", "scenarios", *SCENARIOS])
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    parser.add_argument("--keep-going", action="store_true", help="continue after a failure")
    parser.add_argument("--log", action="store_true", help="print the log of all nodes")
    args = parser.parse_args(arguments)
    totals: Counter[str] = Counter(failed=0)
    with Pool(args.jobs) as pool:
        for history in pool.imap_unordered(Job.run, list_jobs(args.seeds, args.only)):
            print(*history.log * args.log, history, sep="\n", flush=True)
            totals.update(history.counts, failed=int(bool(history.failure)))
            totals["scenarios" if history.scenario else "histories"] += 1
            totals["CPU seconds"] += history.cpu_seconds
            if history.failure and not args.keep_going:
                only = history.scenario or "histories"
                print(f"To see its log: {parser.prog} --only {only} --seeds {history.seed} --log")
                break
    print(", ".join(f"{name}: {count:,.0f}" for name, count in totals.items()))
    return 1 if totals["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
