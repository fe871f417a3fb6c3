"""Celery: all worker processes share a task counter.

    pip install celery
    celery --workdir examples --app celery_app worker --concurrency 4
    python examples/celery_app.py

The last command sends ten tasks. The example uses the filesystem broker, but any broker works.
"""

import tempfile
from pathlib import Path
from typing import Any

from celery import Celery
from celery.signals import task_prerun, worker_init

from coterie import BlockingNode, Config

broker_dir = Path(tempfile.gettempdir(), "celery-example")
broker_dir.mkdir(exist_ok=True)

app = Celery("celery_app", broker="filesystem://")
app.conf.broker_transport_options = {
    "data_folder_in": str(broker_dir),
    "data_folder_out": str(broker_dir),
    "control_folder": str(broker_dir / "control"),
}

node = BlockingNode(Config.local("celery-example"), after_fork="rejoin")


@worker_init.connect
def join(**_: Any) -> None:
    """Join the cluster in the master, which keeps the data while its children are replaced.

    Each child then joins by itself, and leaves automatically at exit.
    """
    node.start()


@task_prerun.connect
def wait_for_data(**_: Any) -> None:
    """Delay the first task of a new child until the child has all the data."""
    node.wait_ready(timeout=300)


@app.task
def work() -> None:
    """Count this task and print the total."""
    node.counter("tasks").increment()
    print(f"{node.name}: {node.counter('tasks').value} tasks are done")


if __name__ == "__main__":
    for _ in range(10):
        work.delay()  # pyright: ignore[reportFunctionMemberAccess]  # Celery has no types
