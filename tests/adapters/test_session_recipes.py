"""The recipes of `docs/how-to/caches.md` run in a worker of a `HostAgent`, against a real Redis.

Each framework writes its own sessions to Redis, so that the recipes meet the real formats.
"""

from contextlib import closing

import pytest

from tests.adapters.host_agent.hosts import Host
from tests.manual import programs
from tests.ports import is_listening, reserve_port
from tests.waiting import until

pytestmark = pytest.mark.needs("redis-server")

DJANGO = """
from django.contrib.sessions.backends.cache import SessionStore as CacheStore
from django.core.cache.backends.redis import RedisCache

def log_in_at_redis(user_id):
    store = CacheStore()
    store._cache = RedisCache(URL, {"KEY_PREFIX": "shop"})
    store["_auth_user_id"] = str(user_id)
    store.set_expiry(600)
    store.save()
    return store.session_key

def user_of(key):
    return int(session(key, in_cache=IN_CACHE).get("_auth_user_id", 0))

def switch_user(key, user_id):
    store = session(key, in_cache=IN_CACHE)
    store["_auth_user_id"] = str(user_id)
    store.save()

def log_out(key):
    session(key, in_cache=IN_CACHE).flush()
"""

DJANGO_ENGINE = """
IN_CACHE, MAP, PREFIX = False, "django sessions", ""
move, end = lambda: move_django_sessions(redis), end_django_sessions
"""

CACHE_ENGINE = """
IN_CACHE, MAP, PREFIX = True, "django cache", ":1:django.contrib.sessions.cache"
settings.SESSION_CACHE_ALIAS = "default"
move = lambda: move_django_cache_sessions(redis, cache())
end = lambda user_id: end_django_cache_sessions(cache(), user_id)
"""

STARSESSIONS = """
from asyncio import run
from redis.asyncio import Redis as AsyncRedis
from starsessions import JsonSerializer, generate_session_id
from starsessions.stores.redis import RedisStore
from coterie.adapters.starsessions import CoterieStore

MAP, PREFIX, store = "starsessions", "", CoterieStore()
encode = lambda user_id: JsonSerializer().serialize({"user_id": user_id})

async def write_to_redis(data):
    async with AsyncRedis.from_url(URL) as client:
        return await RedisStore(connection=client).write(generate_session_id(), data, 600, 600)

log_in_at_redis = lambda user_id: run(write_to_redis(encode(user_id)))
user_of = lambda key: JsonSerializer().deserialize(run(store.read(key, 600))).get("user_id", 0)
switch_user = lambda key, user_id: run(store.write(key, encode(user_id), 600, 600))
log_out = lambda key: run(store.remove(key))
move = lambda: run(move_starsessions(redis, store))
end = lambda user_id: run(end_starsessions(store, user_id))
"""

FLASK = """
import flask, flask_session
from coterie.adapters.cachelib import CoterieCache

def create_app(**config):
    app = flask.Flask("shop")
    app.config.update(config, PERMANENT_SESSION_LIFETIME=600)
    flask_session.Session(app)
    app.get("/", endpoint="read")(lambda: [flask.session.get("_user_id", 0)])
    app.get("/<user>", endpoint="write")(lambda user: [flask.session.update(_user_id=user)])
    app.get("/logout", endpoint="logout")(lambda: [flask.session.clear()])
    return app

old = create_app(SESSION_TYPE="redis", SESSION_REDIS=redis)
app = create_app(SESSION_TYPE="cachelib", SESSION_CACHELIB=CoterieCache("sessions", wait=True))
MAP, PREFIX = "cachelib sessions", "session:"

def log_in_at_redis(user_id):
    (client := old.test_client()).get(f"/{user_id}")
    return client.get_cookie("session").value

def visit(key, path=""):
    (client := app.test_client()).set_cookie("session", key)
    return client.get(f"/{path}").json[0]

user_of, switch_user = lambda key: int(visit(key)), visit
log_out = lambda key: visit(key, "logout")
move = lambda: move_flask_sessions(redis, app)
end = lambda user_id: end_flask_sessions(app.config["SESSION_CACHELIB"], user_id)
"""

FRAMEWORKS = {
    "django": DJANGO + DJANGO_ENGINE,
    "django-cache": DJANGO + CACHE_ENGINE,
    "starsessions": STARSESSIONS,
    "flask": FLASK,
}


@pytest.fixture(scope="module")
def worker(tmp_path_factory):
    port = reserve_port()
    with closing(Host(tmp_path_factory.mktemp("host"))) as host:
        host.spawn("redis-server", *f"--bind 127.0.0.1 --port {port} --loglevel warning".split())
        until(lambda: is_listening(port))
        worker = host.start_worker()
        worker(dict(programs())["docs/how-to/caches.md"] + "None")
        worker(f"from redis import Redis\nURL = 'redis://127.0.0.1:{port}'\nNone")
        worker("redis = Redis.from_url(URL)\nNone")
        yield worker


def prepare(worker, framework, users):
    """Move a session of each of `users` from Redis, and put their keys in the variable `keys`."""
    worker(FRAMEWORKS[framework] + "redis.flushall()")
    worker(f"keys = [*map(log_in_at_redis, {users})]\nmove()")


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_move_keeps_logins_and_lifetimes_and_may_be_repeated(worker, framework):
    prepare(worker, framework, [1, 2, 3])
    worker("from coterie.adapters.dispatch import run as call\nNone")
    (ttl,) = worker("call('cache', MAP, 9, 3, False, 'nothing', [('ttl', PREFIX + keys[0])])")
    assert 500 < ttl < 601
    assert worker("[*map(user_of, keys)]") == [1, 2, 3]
    worker("switch_user(keys[0], 9), log_out(keys[1]), keys.append(log_in_at_redis(4)), move()")
    assert worker("[*map(user_of, keys)]") == [9, 0, 3, 4]


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_only_the_sessions_of_the_user_end(worker, framework):
    # The sessions fill more than one page.
    prepare(worker, framework, [5, 55] * 110)
    worker("end(5), move()")
    assert worker("[*map(user_of, keys)]") == [0, 55] * 110
    assert worker("sys.modules['coterie.adapters.shared_node'].given_node() is None")


@pytest.mark.parametrize("framework", ["django", "starsessions"])
def test_session_stores_keep_a_logout_without_the_record_in_redis(worker, framework):
    prepare(worker, framework, [6, 7])
    worker("end(6), switch_user(keys[1], 8), redis.delete('moved'), move()")
    assert worker("[*map(user_of, keys)]") == [0, 8]
