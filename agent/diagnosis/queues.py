"""The state of the work queues, for the routes, the metrics and `coterie doctor`."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any

import trio

from coterie.agent.diagnosis.findings import Finding
from coterie.crdt import LWWMap
from coterie.crdt.core.paths import section
from coterie.gossip.work.failure_records import FAILED_SUFFIX
from coterie.gossip.work.waiting_time import scan_waiting_time
from coterie.node import internal_api, platform
from coterie.node.configuration.durations import NS
from coterie.node.node import Node

MAX_QUEUES = 64
"""The number of queues that are described. Those in trouble come first, and then the longest."""

MAX_EXAMINED_QUEUES = 1000


async def measure_waiting_times(node: Node) -> dict[str, float]:
    """Return the age of the oldest job of each queue, in seconds. This reads all jobs in slices."""
    store = internal_api.peer(node).store
    seconds = {}
    for name in (each["name"] for each in describe_queues(node)):
        seconds[name] = 0.0
        for age in scan_waiting_time(store, name):
            seconds[name] = round(age / NS, 3)
            await trio.lowlevel.checkpoint()
    return seconds


def describe_queues(node: Node) -> list[dict[str, Any]]:
    """Describe the queues that have jobs, failed jobs or workers, by name."""
    work_queues = internal_api.peer(node).components.work_queues
    workers = work_queues.count_workers()
    known = (str(name) for name, _ in work_queues.names.walk())
    names = {*workers, *islice(known, MAX_EXAMINED_QUEUES)}
    queues = (_count_jobs(node, name) | {"workers": workers[name]} for name in sorted(names))
    in_use = [each for each in queues if each["workers"] or each["jobs"] or each["failed"]]
    in_use.sort(key=lambda each: (each["workers"] > 0 and not each["failed"], -each["jobs"]))
    return sorted(in_use[:MAX_QUEUES], key=lambda each: each["name"])


def describe_queue(node: Node, name: str) -> dict[str, Any]:
    """Return the numbers of jobs, failed jobs and workers of the map `name`."""
    workers = internal_api.peer(node).components.work_queues.count_workers()
    return _count_jobs(node, name) | {"workers": workers[name]}


def is_known_queue(node: Node, name: str) -> bool:
    """Return whether the map `name` has had a worker within about a month."""
    work_queues = internal_api.peer(node).components.work_queues
    return name in work_queues.names or name in work_queues.count_workers()


def _count_jobs(node: Node, name: str) -> dict[str, Any]:
    places = [section(b"", name, LWWMap)]
    with suppress(ValueError):
        places.append(section(b"", name + FAILED_SUFFIX, LWWMap))
    jobs, *failed = map(internal_api.peer(node).store.count, places)
    return {"name": name, "jobs": jobs, "failed": sum(failed)}


def check_queues(queues: Iterable[Mapping[str, Any]]) -> Iterator[Finding]:
    """Yield a finding for each queue whose jobs have no worker, and for each with failed jobs."""
    for queue in queues:
        name, argument = queue["name"], platform.quote_argument(queue["name"])
        if queue["jobs"] and not queue["workers"]:
            what = f"the queue {name!r} has {_count(queue['jobs'])}, but no worker"
            yield Finding(
                "queue.workers", what, f"start a process that calls `node.work({name!r})`"
            )
        if queue["failed"]:
            what = f"the queue {name!r} has set aside {_count(queue['failed'])}"
            remedy = (
                f"run `coterie jobs failed {argument}` to see why,"
                f" and then `coterie jobs retry {argument} --all`"
            )
            yield Finding("queue.failed", what, remedy)


def _count(jobs: int) -> str:
    return "1 job" if jobs == 1 else f"{jobs} jobs"
