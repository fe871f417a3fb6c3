"""Runs `application` under Celery. Each line appended to the file `$SOAK_TASKS` becomes a task."""

import os
import threading
import time

from celery import Celery
from celery.signals import worker_ready

from tests.soak.servers import application

POLL_SECONDS = 0.05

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
