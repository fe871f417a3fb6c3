"""allauth's pages, and views that take their arguments and return their result as JSON."""

import json
import os

import waffle
from allauth.account.adapter import DefaultAccountAdapter
from allauth.mfa.models import Authenticator
from allauth.mfa.totp.internal import auth as totp
from django.contrib.auth.models import User
from django.core.cache import cache
from django.core.management import call_command
from django.db import connection
from django.http import JsonResponse
from django.test.utils import CaptureQueriesContext
from django.urls import include, path
from django_ratelimit.core import get_usage
from waffle.models import Switch

from tests.adapters.shop.tasks import send_invoice

TOTP_SECRET = "A" * 32

urlpatterns = [path("accounts/", include("allauth.account.urls"))]


class AccountAdapter(DefaultAccountAdapter):
    def get_login_stages(self):
        """Omit the pages for a second factor, which need the package fido2."""
        return []


def view(function):
    def respond(request):
        return JsonResponse(function(request, *json.loads(request.body)), safe=False)

    urlpatterns.append(path(function.__name__, respond))


@view
def pid(request):
    return os.getpid()


@view
def migrate(request):
    call_command("migrate", verbosity=0)


@view
def create_user(request, name):
    return User.objects.create_user(name, password="right").pk


@view
def current_user(request):
    return request.user.username


@view
def visit(request):
    request.session["visits"] = request.session.get("visits", 0) + 1
    return request.session["visits"]


@view
def current_code(request):
    _previous, current, _next = totp.yield_hotp_counters_from_time()
    return totp.format_hotp_value(totp.hotp_value(TOTP_SECRET, current))


@view
def redeem_code(request, user, code):
    return totp.TOTP(Authenticator(user_id=user, data={"secret": TOTP_SECRET})).validate_code(code)


@view
def write_row(request, user, text):
    User.objects.filter(pk=user).update(last_name=text)


@view
def read_row(request, user):
    with CaptureQueriesContext(connection) as queries:
        return User.objects.get(pk=user).last_name, "database" if len(queries) else "cache"


@view
def write_switch(request, name, active):
    Switch.objects.update_or_create(name=name, defaults={"active": active})


@view
def read_switch(request, name):
    return waffle.switch_is_active(name)


@view
def hit_limit(request, group):
    # The window is so long that it does not end during a test.
    usage = get_usage(request, group, key="ip", rate="5/1000d", increment=True)
    return {"admitted": not usage["should_limit"], "count": usage["count"]}


@view
def call_cache(request, method, *arguments):
    return getattr(cache, method)(*arguments)


@view
def count(request, key):
    cache.add(key, 0)
    return cache.incr(key)


@view
def queue_invoice(request, key):
    send_invoice.delay(key)
