"""gunicorn's settings. A persistent connection lets a test choose the worker for each request."""

from importlib import import_module

wsgi_app = "django.core.wsgi:get_wsgi_application()"
worker_class = "gthread"
keepalive = 300
control_socket_disable = True

# The workers inherit these imports, which saves CPU time. Each still loads the site's settings.
for module in (
    "celery.app.amqp celery.app.base celery.app.task kombu.transport.redis django.core.wsgi"
    " django.db.backends.sqlite3.base django.test coterie.adapters.host_agent.client"
).split():
    import_module(module)
