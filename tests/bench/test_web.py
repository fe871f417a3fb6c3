"""The topics `web` and `operations` check the site's responses, and stop its processes."""

from types import SimpleNamespace

import psutil
import pytest

from coterie.bench import operations, web, web_servers
from tests.marks import linux_only


@linux_only
@pytest.mark.long
@pytest.mark.needs("redis-server")
def test_web_topic_compares_every_storage_with_redis(monkeypatch):
    sizes = {"WORKERS": 3, "SESSIONS": 20, "USERS": 3, "ROUNDS": 1, "REQUESTS": 6}
    for name, size in sizes.items():
        monkeypatch.setattr(web, name, size)
    monkeypatch.setattr(web, "SETTLE_SECONDS", 0)
    counted, memory_mib = set(), web_servers.memory_mib
    monkeypatch.setattr(
        web_servers, "memory_mib", lambda pid, field: counted.add(pid) or memory_mib(pid, field)
    )
    rows = [*web.measure(lambda _: None)]
    assert [row.unit for row in rows] == ["ms"] * 9 + ["MiB"] * 3 + ["s"] * 3
    assert all(row.value > 0 and row.comparisons[0].ratio > 0 for row in rows)
    # The sites have twelve workers, six gunicorn masters, four agents and one Redis server.
    assert len(counted) == 12 + 6 + 4 + 1
    running = {each.pid for each in psutil.process_iter(["cmdline"]) if each.info["cmdline"]}
    assert running.isdisjoint(counted)


@linux_only
@pytest.mark.long
@pytest.mark.needs("redis-server")
def test_operations_topic_compares_every_call_with_redis(monkeypatch):
    for name, size in {"SESSIONS": 20, "ROUNDS": 1}.items():
        monkeypatch.setattr(web, name, size)
    for name, size in {"CLIENTS": 2, "CALLS": 20, "SETTLE_SECONDS": 0}.items():
        monkeypatch.setattr(operations, name, size)
    rows = [*operations.measure(lambda _: None)]
    assert [row.unit for row in rows] == ["µs", "1/s"] * len(operations.OPERATIONS)
    assert all(row.value > 0 and row.comparisons[0].ratio > 0 for row in rows)


def test_failed_call_ends_the_run():
    host = SimpleNamespace(get=lambda _, count: web_servers.Response(count - 1, ""))
    servers = SimpleNamespace(hosts=[host], cpu_seconds=float, storage_cpu_seconds=float)
    with pytest.raises(RuntimeError, match="only 3199 of 3200 cache_hit calls"):
        operations.run_round(servers, "cache_hit", 2)


@pytest.mark.parametrize("view", ["save", "limit"])
def test_wrong_response_ends_the_run(view):
    host = SimpleNamespace(get=lambda *_: web_servers.Response(0, ""))
    client = web.Client(SimpleNamespace(hosts=[host]))
    with pytest.raises(RuntimeError, match="returned 0, expected 1"):
        client.request(view, 0)


def test_web_topic_names_a_missing_package(monkeypatch):
    monkeypatch.setattr(web, "find_spec", lambda name: name != "gunicorn")
    messages = []
    assert not [*web.measure(messages.append)]
    assert messages == ["skipped; try: pip install gunicorn"]
