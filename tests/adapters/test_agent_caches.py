"""Caches stored in an agent: workers start no node and never unpickle untrusted data."""

import datetime as dt
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import msgpack
import pytest
from flask import Flask, session
from flask_session import Session

from coterie.adapters.cachelib import CoterieCache
from coterie.agent.client import AgentProblemError, AgentUnreachableError, Client
from tests.adapters.pickle_payload import Payload
from tests.node.threaded_nodes import in_child

SECRET = "shared by all workers"


@pytest.fixture
def cache(running):
    with Client(running.http, timeout=30) as client:
        yield CoterieCache("shared", agent=running.http, secret=SECRET)
        client.exchange(msgpack.packb(["clear", 1, 1]), "v1", "caches", "cachelib shared")


def test_add_replaces_value_signed_with_retired_secret(cache, running):
    retired = CoterieCache("shared", agent=running.http, secret="former")
    assert retired.add("key", {1}, timeout=1000)
    assert not retired.add("key", {3})
    assert cache.add("key", {2})
    assert not cache.add("key", {3})
    assert (cache.get("key"), retired.get("key")) == ({2}, None)


def test_unsigned_values_are_absent_and_never_unpickled(cache, running, tmp_path):
    cache.set("mine", {1, 2})
    with Client(running.http) as client:

        def write(key, value):
            payload = msgpack.packb(["put", 10, 3, key, value, None])
            client.exchange(payload, "v1", "caches", "cachelib shared")

        def read(key):
            payload = msgpack.packb(["get", 10, 3, key])
            return msgpack.unpackb(client.exchange(payload, "v1", "caches", "cachelib shared"))

        attack = pickle.dumps(Payload(tmp_path / "made"))
        for key, value in (("a", attack), ("b", bytes(16) + attack), ("c", read("mine"))):
            write(key, value)
        client.request("PUT", "v1", "maps", "agent cachelib shared", "d", body='"text"')
    other = CoterieCache("other", agent=running.http, secret="another")
    other.set("mine", 5.0)
    assert [cache.get(key) for key in "abcd"] == [None] * 4
    assert not cache.has("a")
    assert cache.get("mine") == {1, 2}
    assert not list(tmp_path.iterdir())


ADD = """
import sys
from coterie.adapters.cachelib import CoterieCache
cache = CoterieCache("shared", agent=sys.argv[1], secret=sys.argv[2])
print(sum(cache.add(f"job {n}", n) for n in range(100)), "trio" in sys.modules)
"""


def test_concurrent_add_succeeds_once_and_workers_start_no_node(cache, running):
    line = [sys.executable, "-c", ADD, running.http, SECRET]
    workers = [subprocess.Popen(line, stdout=subprocess.PIPE, text=True) for _ in range(4)]
    outputs = [worker.communicate(timeout=60)[0].split() for worker in workers]
    assert sum(int(number) for number, _ in outputs) == 100
    assert {loaded for _, loaded in outputs} == {"False"}


def test_threads_and_forked_processes_use_separate_connections(cache):
    cache.set("n", 0)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda _: cache.inc("n"), range(200)))
    assert in_child(lambda: cache.inc("n")) == "201"
    assert cache.inc("n") == 202


def test_cache_without_secret_accepts_only_plain_data(running):
    cache = CoterieCache("plain", agent=running.http)
    day = dt.datetime(2026, 12, 24, 18, tzinfo=dt.UTC)
    value = {"a": (1, [2.5, None]), 3: {b"x", "y"}, "day": day, "set": frozenset([(1, 2)])}
    cache.set("a", value)
    assert cache.get("a") == value
    for wrong in (object(), 2**70, {"a": [lambda: 1]}):
        with pytest.raises(TypeError, match="without a `secret`"):
            cache.set("a", wrong)
    assert cache.get("a") == value


def test_flask_session_stores_sessions_in_agent(running):
    app = Flask(__name__)
    kept = CoterieCache("sessions", agent=running.http)
    app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=kept)
    Session(app)

    @app.get("/")
    def visit():
        session["visits"] = session.get("visits", 0) + 1
        return {"visits": session["visits"]}

    ann, bob = app.test_client(), app.test_client()
    assert [ann.get("/").json["visits"] for _ in range(3)] == [1, 2, 3]
    assert bob.get("/").json == {"visits": 1}


def test_cache_raises_when_agent_is_unreachable(tmp_path):
    cache = CoterieCache("a", agent=f"unix:{tmp_path}/socket")
    for call in (lambda: cache.get("a"), lambda: cache.set("a", 1), lambda: cache.inc("a")):
        with pytest.raises(AgentUnreachableError):
            call()
    with pytest.raises(ValueError, match="expected http://host:port"):
        CoterieCache("a", agent=f"{tmp_path}/socket")


@pytest.mark.parametrize(
    "payload", [b"", b"\xc1", ["get"], ["get", 1, 1], ["get", 1, 1, 5], ["__init__", 1, 1],
              ["put", 1, 1, "a", "text", None], ["get", -1, 1, "a"], ["get", True, 1, "a"], 5]
)  # fmt: skip
def test_malformed_cache_request_is_rejected(running, payload):
    data = payload if type(payload) is bytes else msgpack.packb(payload)
    with (
        Client(running.http) as client,
        pytest.raises(AgentProblemError, match="invalid cache request"),
    ):
        client.exchange(data, "v1", "caches", "a")
