"""A Django site with sessions, used both in-process and under gunicorn."""

import django
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path

from coterie.adapters import shared_node

if not settings.configured:
    settings.configure(
        SECRET_KEY="the same in all workers",
        CACHES={"default": {"BACKEND": "coterie.adapters.django.CoterieCache"}},
        SESSION_ENGINE="coterie.adapters.django_sessions",
        ROOT_URLCONF=__name__,
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
        ALLOWED_HOSTS=["*"],
        USE_TZ=True,
    )
    django.setup()


def visit(request):
    request.session["visits"] = request.session.get("visits", 0) + 1
    return JsonResponse({"visits": request.session["visits"]})


def leave(request):
    request.session.flush()
    return JsonResponse({})


def workers(request):
    members = shared_node().members()
    return JsonResponse({"alive": sum(member.state == "alive" for member in members)})


urlpatterns = [path("", visit), path("leave", leave), path("workers", workers)]
app = get_wsgi_application()
