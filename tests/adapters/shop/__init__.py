"""A Django site with allauth, cachalot, waffle, django-ratelimit and Celery."""

import atexit
import gc
import os

# Garbage collections would take much of the CPU time of the site's short-lived processes.
if "SHOP" in os.environ:
    gc.disable()
    atexit.register(gc.freeze)
