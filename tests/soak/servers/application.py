"""The application that every server runs. As a program, it is a management command.

Each request, task or command connects to the checker, and runs the functions that the checker
names. The checker thereby chooses the worker for each call, and the duration of each request.
"""

import asyncio
import json
import logging
import multiprocessing
import os
import socket
import sys
import threading
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from importlib import import_module

from django.conf import settings
from django.core.cache import caches

from coterie import BlockingNode, Config
from coterie.adapters import HostAgent, shared_node, use
from tests.soak.servers.allowances import SHARD_TIMEOUT_SECONDS

STORAGE = os.environ["SOAK_STORAGE"]
BACKEND = "coterie.adapters.django.CoterieCache"

logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s [%(process)d] %(message)s")
settings.configure(
    SECRET_KEY="the same in all workers",
    TIME_ZONE=None,
    CACHES={
        "default": {"BACKEND": BACKEND, "OPTIONS": {"WAIT": True}},
        "sharded": {"BACKEND": BACKEND, "LOCATION": "sharded", "OPTIONS": {"SHARDED": True}},
    },
)
config = Config.local(os.environ["SOAK_APPLICATION"], data_dir=os.environ["SOAK_DATA_DIR"] or None)
use(BlockingNode(config, after_fork="rejoin") if STORAGE == "embedded" else HostAgent(config))
# Django loads the session engine after the settings. That starts the node or the agent.
SessionStore = import_module("coterie.adapters.django_sessions").SessionStore


def log_in(user):
    session = SessionStore()
    session["user"] = user
    session.save()
    return session.session_key


def log_out(key):
    SessionStore(key).flush()


def increment(amount):
    caches["default"].add("counter", 0, timeout=None)
    caches["default"].incr("counter", amount)


def write_entries(entries):
    """Store sharded `entries`, and delete those whose value is None."""
    for key, value in entries.items():
        if STORAGE == "agent" and value is None:
            caches["sharded"].delete(key)
        elif STORAGE == "agent":
            caches["sharded"].set(key, value, timeout=None)
        elif value is None:
            shared_node().sharded("entries").delete(key, timeout=SHARD_TIMEOUT_SECONDS)
        else:
            shared_node().sharded("entries").put(key, value, timeout=SHARD_TIMEOUT_SECONDS)


def read_sessions(keys):
    return {key: SessionStore(key).get("user") for key in keys}


def read_counters(keys):
    return caches["default"].get_many(keys)


def read_entries(keys):
    if STORAGE == "agent":
        return caches["sharded"].get_many(keys)
    return shared_node().sharded("entries").get_many(keys, timeout=SHARD_TIMEOUT_SECONDS)


def list_own_keys(keys):
    return shared_node().mine(keys)


def list_members():
    members = shared_node().members()
    return sorted([m.name, m.state] for m in members if m.state in ("alive", "suspect"))


def run_idle_pool(method):
    """Start and terminate a pool whose tasks do not call coterie."""
    with multiprocessing.get_context(method).Pool(2) as pool:
        pool.map(abs, range(4))


def increment_in_pool(method, amounts):
    with ProcessPoolExecutor(2, multiprocessing.get_context(method)) as pool:
        list(pool.map(increment, amounts))


def serve_checker(path):
    """Run the calls that arrive from the socket `path`, unless the checker has closed it."""
    with socket.socket(socket.AF_UNIX) as connection, suppress(ConnectionError):
        connection.connect(path)
        with connection.makefile("rw") as stream:
            print(json.dumps({"value": os.getpid()}), file=stream, flush=True)
            while line := stream.readline():
                name, *arguments = json.loads(line)
                try:
                    outcome = {"value": globals()[name](*arguments)}
                except Exception as error:
                    logging.getLogger(__name__).exception("%s failed", name)
                    outcome = {"error": f"{name} in process {os.getpid()}: {error!r}"}
                print(json.dumps(outcome), file=stream, flush=True)


def wsgi(environ, start_response):
    serve_checker(environ["QUERY_STRING"])
    start_response("204 No Content", [])
    return []


_busy = threading.Lock()


async def asgi(scope, receive, send):
    # Like the workers of the other servers, this worker serves the checker only once at a time.
    if _busy.locked():
        # An abandoned request does not count toward the worker's limit.
        while (await receive())["type"] != "http.disconnect":
            pass
        return
    with _busy:
        # uvicorn counts the request now, and waits for this task before the worker exits.
        await send({"type": "http.response.start", "status": 204})
        await send({"type": "http.response.body"})
        await asyncio.to_thread(serve_checker, scope["query_string"].decode())


if __name__ == "__main__":
    serve_checker(sys.argv[1])
