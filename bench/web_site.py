"""The Django site of the topics `web` and `operations`, which gunicorn loads in each worker."""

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

lazy import coterie
lazy from coterie.adapters import HostAgent, use
lazy from coterie.adapters.limits import STORAGE

urlpatterns: list[object] = []


class Calls:
    """The calls of `coterie bench operations`. Each returns whether its result is as expected."""

    def __init__(self, session: Any, limiter: Any) -> None:
        self._key = token_hex(8)
        self._page = token_hex(1000)
        self._limiter = limiter
        self._limit = limits.RateLimitItemPerMinute(10**6)
        self._session_class = type(session)
        self._session = session

    def prepare(self, name: str) -> Callable[[], bool]:
        """Store the data that the call `name` needs, and return the call."""
        if name == "cache_hit":
            self.cache_set()
        elif name.startswith("session"):
            self._session.update({"saves": 0, "token": token_hex(160)})
            self._session.save()
        call: Callable[[], bool] = getattr(self, name)
        return call

    def cache_hit(self) -> bool:
        return bool(cache.get(self._key) == self._page)

    def cache_miss(self) -> bool:
        return cache.get(self._key) is None

    def cache_set(self) -> bool:
        cache.set(self._key, self._page, 3600)
        return True

    def session_load(self) -> bool:
        return "token" in self._session_class(self._session.session_key)

    def session_save(self) -> bool:
        session = self._session_class(self._session.session_key)
        session["saves"] += 1
        session.save()
        self._session["saves"] += 1
        return bool(session["saves"] == self._session["saves"])

    def limiter_hit(self) -> bool:
        return bool(self._limiter.hit(self._limit, self._key))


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
        if hasattr(Calls, view):
            call = Calls(type(request.session)(), self._limiter).prepare(view)
            return HttpResponse(str(sum(call() for _ in range(number))))
        return HttpResponse(str(getattr(self, view)(request.session, number)))


def create_application() -> Any:
    """Configure the site from `site.json`, and create a file once this worker is ready."""
    site = json.loads(Path("site.json").read_text("utf-8"))
    wait_ready: Callable[[], object] | None = None
    if site["storage"] == "redis":
        location = f"unix://{site['redis']}"
        backend = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": location}
        engine = "django.contrib.sessions.backends.cache"
        limits_uri = f"redis+{location}"
    else:
        backend = {"BACKEND": "coterie.adapters.django.CoterieCache"}
        engine = "coterie.adapters.django_sessions"
        limits_uri = STORAGE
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
    application = get_wsgi_application()
    views = Views(limits_uri)
    urlpatterns.append(path("<view>/<int:number>", views.respond))
    if wait_ready is not None:
        wait_ready()
    # Connections and lazy imports belong to the cost of a worker's start.
    cache.get("page-0")
    views.limit(None, 0)
    Path(f"{os.getpid()}.ready").touch()
    return application
