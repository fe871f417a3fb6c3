"""The site's settings. `SHOP` in the environment selects the storage and describes the host."""

import json
import os
from pathlib import Path

from coterie import Config
from coterie.adapters import HostAgent, use

SHOP = json.loads(os.environ["SHOP"])
DIRECTORY = Path(SHOP["directory"])

if SHOP["storage"] == "redis":
    SESSION_ENGINE = "django.contrib.sessions.backends.cache"
    CACHES = {
        "default": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            "LOCATION": f"{SHOP['redis']}/0",
        }
    }
else:
    SESSION_ENGINE = "coterie.adapters.django_sessions"
    CACHES = {"default": {"BACKEND": "coterie.adapters.django.CoterieCache"}}
    config = Config.local(**SHOP["config"])
    if SHOP["storage"] == "agent":
        use(HostAgent(config))
    else:
        from coterie import BlockingNode

        use(BlockingNode(config, after_fork="rejoin"))

SECRET_KEY = "only for tests"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "tests.adapters.shop.views"
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "allauth",
    "allauth.account",
    "allauth.mfa",
    "cachalot",
    "waffle",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "allauth.account.middleware.AccountMiddleware",
]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": DIRECTORY / "shop.db"}}
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["stderr"]},
}

AUTHENTICATION_BACKENDS = ["allauth.account.auth_backends.AuthenticationBackend"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
ACCOUNT_ADAPTER = "tests.adapters.shop.views.AccountAdapter"
ACCOUNT_RATE_LIMITS = {"login": "1000/m/ip", "login_failed": "3/h/key"}
# A code stays valid for longer than a test may run, so only the cache can reject it.
MFA_TOTP_PERIOD = 3600
MFA_TOTP_TOLERANCE = 1
