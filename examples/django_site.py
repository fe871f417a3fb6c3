"""A single-file Django site whose processes share a request counter.

pip install django gunicorn
python examples/django_site.py runserver
python examples/django_site.py shell
gunicorn --chdir examples --workers 4 "django_site:get_wsgi_application()"
curl -X POST http://127.0.0.1:8000/

"""

import os
import sys

from django.apps import AppConfig
from django.conf import settings
from django.core.management import execute_from_command_line
from django.core.wsgi import get_wsgi_application  # noqa: F401  # for gunicorn
from django.http import HttpRequest, JsonResponse
from django.urls import path

from coterie import BlockingNode, Config

if not settings.configured:  # settings.py
    settings.configure(
        DEBUG=True,
        SECRET_KEY="only for this example",
        INSTALLED_APPS=["django_site.Site"],
        ROOT_URLCONF="django_site",
    )

# Neither a shell nor the parent process of the reloader serves requests, so they take no work.
command = sys.argv[1:2]
is_reloader = command == ["runserver"] and not (os.getenv("RUN_MAIN") or "--noreload" in sys.argv)
config = Config.local("django-example", observer=is_reloader or command == ["shell"])
node = BlockingNode(config, after_fork="rejoin")


class Site(AppConfig):
    """Makes every process of the project a member, including management commands."""

    name = "django_site"

    def ready(self) -> None:
        """Join the cluster once Django has finished loading."""
        node.start()


def requests(request: HttpRequest) -> JsonResponse:
    """Count a POST request, and return the cluster-wide total and the list of workers."""
    if request.method == "POST":
        node.counter("requests").increment()
    workers = {member.name: member.state for member in node.members() if not member.observer}
    return JsonResponse({"requests": node.counter("requests").value, "workers": workers})


urlpatterns = [path("", requests)]

if __name__ == "__main__":  # manage.py
    execute_from_command_line(sys.argv)
