"""The Django site of `coterie bench web`, which gunicorn loads in each worker."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path
from secrets import token_hex
from typing import Any

import limits
from django.conf import settings
from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

urlpatterns: list[object] = []


class Views:
    """The views. Each takes a session and a number, and returns a number for the client's check."""

    def __init__(self, limits_uri: str) -> None:
        storage = limits.storage.storage_from_string(limits_uri)
        self._limiter = limits.strategies.FixedWindowRateLimiter(storage)

    def login(self, session: Any, user: int) -> int:
        session.update({"user": user, "saves": 0, "token": token_hex(160)})
        cache.set(f"page-{user}", (user, token_hex(1000)), 3600)
        return 0

    def read(self, session: Any, user: int) -> int:
        owner, _page = cache.get(f"page-{user}")
        assert owner == session["user"] == user
        return int(session["saves"])

    def save(self, session: Any, _user: int) -> int:
        session["saves"] += 1
        return int(session["saves"])

    def limit(self, _session: Any, user: int) -> int:
        return int(self._limiter.hit(limits.RateLimitItemPerMinute(1000), str(user)))

    def strict_limit(self, _session: Any, user: int) -> int:
        return int(self._limiter.hit(limits.RateLimitItemPerMinute(1), str(user)))

    def has_idle_session(self, session: Any, number: int) -> int:
        return int(session.exists(f"{number:032}"))

    def respond(self, request: Any, view: str, number: int) -> Any:
        return HttpResponse(str(getattr(self, view)(request.session, number)))


def create_application() -> Any:
    """Configure the site from `site.json`, and create a file once this worker is ready."""
    site = json.loads(Path("site.json").read_text("utf-8"))
    wait_ready: Callable[[], object] | None = None
    if site["storage"] == "redis":
        location = f"unix://{site['redis']}"
        backend = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": location}
        engine, limits_uri = "django.contrib.sessions.backends.cache", f"redis+{location}"
    else:
        import coterie
        from coterie.adapters import HostAgent, use
        from coterie.adapters.limits import STORAGE

        backend = {"BACKEND": "coterie.adapters.django.CoterieCache"}
        engine, limits_uri = "coterie.adapters.django_sessions", STORAGE
        config = coterie.Config.local(**site["config"])
        if site["storage"] == "agent":
            use(HostAgent(config))
        else:
            use(node := coterie.BlockingNode(config))
            wait_ready = node.wait_ready
    settings.configure(
        SECRET_KEY=site["secret"],
        ROOT_URLCONF=__name__,
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
        SESSION_ENGINE=engine,
        CACHES={"default": backend},
        # This makes gunicorn log the errors.
        DEBUG_PROPAGATE_EXCEPTIONS=True,
    )
    application, views = get_wsgi_application(), Views(limits_uri)
    urlpatterns.append(path("<view>/<int:number>", views.respond))
    if wait_ready is not None:
        wait_ready()
    # Connections and lazy imports belong to the cost of a worker's start.
    cache.get("page-0")
    views.limit(None, 0)
    Path(f"{os.getpid()}.ready").touch()
    return application
