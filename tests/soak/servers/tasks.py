"""Runs `application` under Celery. Each line appended to the file `$SOAK_TASKS` becomes a task."""

import os
import threading
import time

from billiard.synchronize import SemLock
from celery import Celery
from celery.signals import worker_ready

from tests.soak.servers import application

POLL_SECONDS = 0.05

# With a broker that needs no event loop, Celery's children share the locks of two queues. billiard
# wraps these methods in Python, so `SIGTERM` can end a child before its `with` block has begun, and
# the master then waits for the lock forever. The methods of the C object cannot be interrupted.
SemLock.__enter__ = property(lambda lock: lock._semlock.__enter__)
SemLock.__exit__ = property(lambda lock: lock._semlock.__exit__)

app = Celery(broker="memory://")
app.conf.update(
    broker_transport_options={"polling_interval": POLL_SECONDS},
    worker_hijack_root_logger=False,
    worker_prefetch_multiplier=0,
)
serve_checker = app.task(application.serve_checker)


def forward_tasks():
    with open(os.environ["SOAK_TASKS"]) as file:
        while True:
            for path in file.read().split():
                serve_checker.delay(path)
            time.sleep(POLL_SECONDS)


@worker_ready.connect
def on_ready(**_):
    threading.Thread(target=forward_tasks, daemon=True).start()
