"""APScheduler with leader election: only one process runs the job, and no run is repeated.

    pip install apscheduler
    python examples/apscheduler_jobs.py

Start the script in several terminals, then stop the process that is printing reports. Another
process takes over and catches up on missed runs. `run_once.py` prevents duplicate runs.
"""

import signal
import sys
import time
from datetime import UTC, datetime

from apscheduler.schedulers.blocking import BlockingScheduler
from apscheduler.triggers.cron import CronTrigger
from run_once import Runs

from coterie import BlockingNode, Config
from coterie.node import Term

node = BlockingNode(Config.local("apscheduler-example"))
trigger = CronTrigger(second="*", timezone=UTC)


def report(due: datetime, term: Term) -> None:
    """Run the job. Send `str(term)` with each write, so that a database can reject stale
    leaders.
    """
    print(f"{node.name}: {due:%H:%M:%S} begins", flush=True)
    time.sleep(0.2)
    print(f"{node.name}: {due:%H:%M:%S} ends, by {term}", flush=True)


def lead(term: Term) -> None:
    """Run the scheduler until this process loses leadership."""
    scheduler = BlockingScheduler(timezone=UTC)
    runs = Runs(node, "report", term)

    def run_due() -> None:
        """Execute every run that is due and has not been recorded yet."""
        due = trigger.get_next_fire_time(runs.last(), datetime.now(UTC))
        while due is not None and due <= datetime.now(UTC) and runs.begin(due):
            report(due, term)
            due = trigger.get_next_fire_time(due, datetime.now(UTC))

    def stop_if_term_lost() -> None:
        if term.lost:
            scheduler.shutdown(wait=False)

    scheduler.add_job(run_due, trigger, next_run_time=datetime.now(UTC), misfire_grace_time=None)
    scheduler.add_job(stop_if_term_lost, "interval", seconds=1)
    try:
        scheduler.start()
    finally:
        # On SIGTERM, let a running job finish before this process gives up its leadership.
        if scheduler.running:
            scheduler.shutdown()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with node:
        while True:
            with node.leadership("reports") as term:
                lead(term)
            print(f"{node.name}: lost leadership", flush=True)
