"""The Celery application. Its broker is Redis, whatever the storage of the site."""

from celery import Celery
from django.conf import settings
from django.core.cache import cache

app = Celery(broker=f"{settings.SHOP['redis']}/1")
app.conf.task_default_queue = settings.SHOP["config"]["application"]


@app.task
def send_invoice(key):
    outcome = "sent" if cache.add(key, "locked") else "skipped"
    with (settings.DIRECTORY / key).open("a") as file:
        file.write(f"{outcome}\n")
