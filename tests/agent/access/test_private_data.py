"""The TCP port of an embedded node hides the adapters' data from clients without a token."""

import asyncio
import http.client
from base64 import urlsafe_b64decode, urlsafe_b64encode
from contextlib import ExitStack, closing
from urllib.parse import quote
from uuid import uuid4

import grpc
import pytest

from coterie import BlockingNode, Config
from coterie.adapters import use
from coterie.adapters.shared_node import _Shared
from coterie.agent import attach
from coterie.agent.access.tokens import generate_token
from coterie.agent.client import AgentProblemError, Client
from coterie.agent.grpc.stubs import Stub
from coterie.agent.grpc.values import v1
from coterie.cli.applications import find_socket
from coterie.crdt import LWWMap
from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.paths import section
from tests.node.workers import clean_up
from tests.ports import reserve_port

SECRET = "hush-hush"
"""Appears in every key, value and message of the adapters."""


@pytest.fixture(scope="module")
def node():
    application = f"test-{uuid4().hex[:12]}"
    with BlockingNode(Config.local(application)) as node:
        use(node)
        from tests.adapters import site  # noqa: F401

        yield node
        _Shared.node = _Shared.ready = None
    clean_up(application)


@pytest.fixture(scope="module")
def address(node):
    address = f"127.0.0.1:{reserve_port()}"
    attach(node, http=address)
    use_adapters(node)
    return address


def use_adapters(node):
    """Write through every adapter, and then write and broadcast the word "public"."""
    from limits import parse
    from limits.strategies import FixedWindowRateLimiter, SlidingWindowCounterRateLimiter

    from coterie.adapters import cachelib, channels, django, django_sessions, limits, starsessions

    key = f"{SECRET}-{uuid4().hex}"
    agent = find_socket(node.config.application)
    caches = [
        django.CoterieCache("", {}),
        django.CoterieCache("far", {"OPTIONS": {"SHARDED": True}}),
        django.CoterieCache("", {"OPTIONS": {"AGENT": agent}}),
        cachelib.CoterieCache("pages"),
        cachelib.CoterieCache(sharded=True),
        cachelib.CoterieCache(agent=agent),
    ]
    for cache in caches:
        cache.set(key, 1)
        (getattr(cache, "incr", None) or cache.inc)(key)
    for each in (key, f"{key}-deleted"):
        django_sessions.SessionStore(each).save(must_create=True)
    django_sessions.SessionStore(f"{key}-deleted").delete()
    for strategy in (FixedWindowRateLimiter, SlidingWindowCounterRateLimiter):
        strategy(limits.CoterieStorage()).hit(parse("5/day"), key)

    async def use_async_adapters():
        await starsessions.CoterieStore().write(key, b"data", 60, 60)
        await channels.CoterieChannelLayer().group_send(key, {"type": SECRET})

    asyncio.run(use_async_adapters())
    node.broadcast("socketio socketio", SECRET)
    node.map("notes")[key.removeprefix(SECRET)] = "public"
    node.broadcast("news", "public")


@pytest.fixture
def names(node, address):
    with Client(f"http://{address}", timeout=30) as client:
        found = [name for path in ("names", "sharded") for name in client.get("v1", path)["names"]]
    assert len(found) > 10
    return [name for name in found if name not in ("notes", "limits resets")]


def connect(address, path):
    connection = http.client.HTTPConnection(address, timeout=20)
    connection.request("GET", path)
    return connection


def get(address, path):
    with closing(connect(address, path)) as connection:
        response = connection.getresponse()
        is_stream = "event-stream" in response.getheader("Content-Type", "")
        return response.status, "" if is_stream else response.read().decode(errors="replace")


def place(name, rest=b""):
    return quote(urlsafe_b64encode(section(b"", name, LWWMap) + rest))


def test_no_route_reveals_a_key(address, names):
    with Client(f"http://{address}") as client:
        paths = [p for p, item in client.get("openapi.json")["paths"].items() if "get" in item]
    assert len(paths) > 50
    for path in paths:
        start, has_name, _ = path.partition("{")
        for name in names if has_name else [""]:
            status, text = get(address, start + quote(name))
            assert status != 500, path
            assert SECRET not in text, (path, name)


def test_lookups_of_hidden_values_are_rejected(address, names):
    for name in names:
        for path in (
            f"/v1/maps/{quote(name)}/guess",
            f"/v1/maps?name={quote(name)}&key=guess",
            f"/v1/sharded/{quote(name)}/guess",
            f"/v1/watch?name={quote(name)}",
            f"/v1/dashboard/data?name={quote(name)}&type=map",
            f"/v1/dashboard/data?place={place(name)}",
            f"/v1/dashboard/data?place={place(name)}&key=guess",
        ):
            assert get(address, path)[0] == 403, path
    assert get(address, "/v1/limits/limits%20fixed/guess?rate=5&per=1h")[0] == 403


def test_cursor_of_the_name_list_does_not_compare_with_a_hidden_key(address):
    before, after = (
        get(address, f"/v1/dashboard/data?start={place('django sessions', encode_key(key))}")
        for key in "az"
    )
    assert before == after
    assert before[0] == 200


@pytest.mark.parametrize(
    "location",
    ["redis://:{0}@a/1", "unix:///a?password=x@{0}", "u:{0}@a:1", "redis://:{0}@a,redis://:{0}@b"],
)
def test_no_listing_shows_the_password_of_a_location(node, address, location):
    name = f"django cache {location.format(SECRET)}"
    node.map(name)["key"] = 1
    for agent in f"http://{address}", find_socket(node.config.application):
        with Client(agent) as client:
            for path in "names", "maps", "caches", "dashboard/data":
                assert SECRET not in str(client.get("v1", *path.split("/")))
            for row in client.get("v1", "dashboard", "data")["rows"]:
                assert SECRET.encode() not in urlsafe_b64decode(row["place"])
                page = client.get("v1", "dashboard", "data", start=row["place"])
                assert page["rows"][0]["place"] == row["place"]
    with grpc.insecure_channel(address) as channel:
        listing = Stub(channel, "coterie.v1.Data").List(v1.ListRequest(), timeout=20)
        assert SECRET not in str(list(listing))
    assert get(address, f"/v1/dashboard/data?start={place('django cache redis://:h')}")[0] == 403
    node.drop(name)


def test_counter_with_the_name_of_a_cache_stays_readable(node, address):
    name = "django cache misses"
    node.counter(name).increment()
    for path in "counters/", "watch?name=", "names?prefix=", "dashboard/data?type=counter&name=":
        assert get(address, f"/v1/{path}{quote(name)}")[0] == 200, path
    assert get(address, f"/v1/sharded/{quote(name)}")[0] == 403
    assert SECRET not in get(address, "/v1/counters/../maps/django%20sessions")[1]
    with grpc.insecure_channel(address) as channel:
        assert name in str(
            next(Stub(channel, "coterie.v1.Data").Watch(v1.WatchRequest(prefix=name), timeout=20))
        )
    node.drop(name)


def test_similar_names_of_the_application_stay_readable(node, address):
    for name in ("limits", "channels", "channels general", "cachelibrary"):
        node.map(name)["key"] = 1
        assert get(address, f"/v1/maps/{quote(name)}/key")[0] == 200
        node.drop(name)


@pytest.mark.parametrize("path", ["watch", "broadcasts", "monitor", "dashboard/live"])
def test_stream_omits_hidden_items(node, address, path):
    with closing(connect(address, f"/v1/{path}")) as connection:
        response = connection.getresponse()
        text = response.readline().decode()
        if path == "watch":
            while "snapshot" not in text:
                text += response.readline().decode()
        use_adapters(node)
        while "public" not in (line := response.readline().decode()):
            assert line
            text += line
    assert SECRET not in text


def test_grpc_rejects_or_omits_hidden_items(node, address, names):
    with grpc.insecure_channel(address) as channel:
        data, messages = (Stub(channel, f"coterie.v1.{name}") for name in ("Data", "Messages"))
        for name in names:
            with pytest.raises(grpc.RpcError, match="PERMISSION_DENIED"):
                data.Get(v1.GetRequest(names=["notes", name]), timeout=20)
            with pytest.raises(grpc.RpcError, match="PERMISSION_DENIED"):
                list(data.GetEntries(v1.GetEntriesRequest(name=name), timeout=20))
        watch = data.Watch(v1.WatchRequest(), timeout=20)
        events = messages.Subscribe(v1.SubscribeRequest(), timeout=20)
        text = str(next(watch))
        events.initial_metadata()
        use_adapters(node)
        for stream in (watch, events):
            while "public" not in (message := str(next(stream))):
                text += message
    assert SECRET not in text + message


def test_token_and_unix_sockets_see_everything(node, address, tmp_path):
    secret, token = generate_token("read")
    (tmp_path / "tokens").write_text(token.line())
    with_token, unix = f"127.0.0.1:{reserve_port()}", f"unix:{tmp_path}/api"
    with ExitStack() as stack:
        clients = [Client(find_socket(node.config.application))]
        for options in ({"http": with_token, "http_tokens": tmp_path / "tokens"}, {"http": unix}):
            other = stack.enter_context(BlockingNode(Config.local(node.config.application)))
            attach(other, **options)
            other.map("django sessions")[SECRET] = "data"
        clients += [Client(f"http://{with_token}", token=secret), Client(unix)]
        for client in map(stack.enter_context, clients):
            assert SECRET in str(client.get("v1", "maps", "django sessions"))
    with Client(f"http://{address}") as client, pytest.raises(AgentProblemError, match="hides"):
        client.get("v1", "maps", "django sessions")
