"""The recipes of the guides to sessions and rate limits work as a reader runs them."""

import os
import subprocess
import sys

import pytest

from tests.adapters.host_agent.conftest import host  # noqa: F401
from tests.manual import programs
from tests.marks import unix_only

pytestmark = [unix_only("host agent"), pytest.mark.slow]


def recipe(page, *words):
    sources = (text for where, text in programs() if f"guide/{page}" in where)
    return next(text for text in sources if all(word in text for word in words))


def run(directory, *arguments):
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "test_settings"}
    options = {"cwd": directory, "env": environment, "capture_output": True, "text": True}
    done = subprocess.run([sys.executable, *arguments], timeout=120, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.needs_packages("flask-session", "flask-limiter")
def test_recipes_work_in_any_order_and_twice_in_a_row(host):  # noqa: F811
    sessions = recipe("sessions.md", "flask_session"), "{'visits': 1} {'visits': 2}\n"
    limits = recipe("rate-limiting.md", "flask_limiter", "STORAGE"), "[200, 200, 429]\n"
    for number, (source, output) in enumerate([sessions, limits, limits, sessions, sessions]):
        (directory := host.directory / str(number)).mkdir()
        (directory / "app.py").write_text(source.replace('"shop"', repr(host.application)))
        assert run(directory, "app.py") == output


TESTS = """
from django.core.cache import cache
from django.test import SimpleTestCase
from coterie.adapters import shared_node
from coterie.adapters.django_sessions import SessionStore

class Checks:
    def test_store_is_private(self):
        assert cache.get("site") is None
        cache.clear()
        session = SessionStore()
        session["user"] = "ann"
        session.save()
        assert SessionStore(session.session_key)["user"] == "ann"
        assert len(shared_node().members()) == 1

class TestFirst(Checks, SimpleTestCase): pass
class TestSecond(Checks, SimpleTestCase): pass
"""


@pytest.mark.needs_packages("django", "pytest-xdist")
@pytest.mark.parametrize("runner", ["pytest -n 2", "django test --parallel 2"])
def test_recipe_for_tests_reaches_neither_the_store_nor_the_cluster(host, runner):  # noqa: F811
    site = host.start_worker()
    site("cache().set('site', 'kept')")
    settings = recipe("sessions.md", "SESSION_ENGINE").replace('"shop"', repr(host.application))
    (host.directory / "site_settings.py").write_text(settings + "SECRET_KEY = 'of the site'\n")
    private = recipe("sessions.md", ":memory:")
    (host.directory / "test_settings.py").write_text(f"from site_settings import *\n{private}")
    (host.directory / "test_site.py").write_text(TESTS)
    run(host.directory, "-m", *runner.split())
    assert site("cache().get('site')") == "kept"
