"""A Celery application whose tasks use the cache of `shop`."""

from celery import Celery
from celery.signals import worker_ready

from tests.adapters.host_agent import shop

app = Celery(broker="memory://")
app.conf.worker_prefetch_multiplier = 20


@app.task
def count():
    shop.cache().incr("tasks")


@worker_ready.connect
def on_ready(**_):
    for _ in range(10):
        count.delay()
