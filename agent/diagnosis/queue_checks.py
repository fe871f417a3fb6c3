"""The findings of `coterie doctor` about work queues."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from coterie.agent.diagnosis.findings import Finding
from coterie.node import platform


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
