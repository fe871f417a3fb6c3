"""Celery beat with leader election: only one instance sends tasks, and none is sent twice.

    pip install celery
    celery --workdir examples --app celery_beat worker
    celery --workdir examples --app celery_beat beat --scheduler celery_beat:OneOfUs

Run the last command several times, then stop the instance that is sending tasks. Another instance
takes over and catches up on missed runs. `run_once.py` prevents duplicate runs.
"""

import tempfile
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from celery import Celery, Task
from celery.beat import Scheduler
from celery.signals import beat_init
from run_once import Runs

from coterie import BlockingNode, Config
from coterie.node import Term

broker_dir = Path(tempfile.gettempdir(), "celery-beat-example")
broker_dir.mkdir(exist_ok=True)

app = Celery("celery_beat", broker="filesystem://")
app.conf.broker_transport_options = {
    "data_folder_in": str(broker_dir),
    "data_folder_out": str(broker_dir),
    "control_folder": str(broker_dir / "control"),
}
app.conf.beat_schedule = {"report": {"task": "celery_beat.report", "schedule": 1.0}}

node = BlockingNode(Config.local("celery-beat-example"))


@beat_init.connect
def join(**_: Any) -> None:
    """Join the cluster when a beat instance starts."""
    node.start()


@app.task(bind=True)
def report(self: Task) -> None:
    """Run the task. Send the term with each write, so that a database can reject stale leaders."""
    print(f"{self.request.due} sent by {self.request.term}", flush=True)


class OneOfUs(Scheduler):  # type: ignore[misc]
    """A scheduler that sends tasks only while this instance is the leader."""

    # Celery has no type annotations for the schedule and its entries.
    schedule: Any
    term: Term | None = None
    leading = ExitStack()

    def tick(self, *args: Any, **kwargs: Any) -> float:
        """Wait for leadership, send a due task, and return the seconds until the next tick."""
        if self.term is None or self.term.lost:
            self.leading.close()
            self.term = self.leading.enter_context(node.leadership("beat"))
            for entry in self.schedule.values():
                entry.last_run_at = self.runs(entry).last()
            # Rebuild the heap, because the previous leader's run times change the order.
            self._heap = None
        return min(super().tick(*args, **kwargs), 1.0)

    def runs(self, entry: Any) -> Runs:
        """Return the record of started runs for `entry`."""
        assert self.term is not None
        return Runs(node, entry.name, self.term)

    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        """Send the task unless this run has already started."""
        due = scheduled(entry)
        if self.runs(entry).begin(due):
            entry.options["headers"] = {"due": f"{due:%H:%M:%S}", "term": str(self.term)}
            super().apply_entry(entry, producer)

    def reserve(self, entry: Any) -> Any:
        """Schedule the next run relative to this run's scheduled time, not the current time."""
        following = entry.next(last_run_at=scheduled(entry))
        self.schedule[entry.name] = following
        return following


def scheduled(entry: Any) -> datetime:
    """Return the scheduled time of a due task, rounded to the second."""
    due = datetime.now(UTC) + entry.schedule.remaining_estimate(entry.last_run_at)
    return datetime.fromtimestamp(round(due.timestamp()), UTC)
