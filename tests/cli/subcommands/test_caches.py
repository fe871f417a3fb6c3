"""The `caches` subcommand, its route and the metrics describe the caches of a `HostAgent`."""

import json
from contextlib import closing

import pytest

from tests.adapters.host_agent.hosts import Host
from tests.agent.http.scraping import families, sample
from tests.cli.running import run_failing, run_ok
from tests.ports import is_listening, reserve_port
from tests.urls import urlopen
from tests.waiting import until

PAGES = "cachelib a/b \x1b[2J"
LARGEST_KEY = "cookie\n\x1b[2J"

TRAFFIC = f"""
from coterie.adapters.cachelib import CoterieCache
pages = CoterieCache({PAGES.removeprefix("cachelib ")!r}, threshold=50, max_bytes=100_000)
pages.set_many({{"small": b"x", {LARGEST_KEY!r}: bytes(9000), "medium": bytes(3000)}})
pages.get("small"), pages.get_many("small", "medium", "missing")
# Release 0.13.0 has stored such names.
from unittest import mock
with mock.patch("coterie.adapters.cachelib.check_name", lambda option, name: name):
    CoterieCache("redis://ann:p@ss@db/1").set("key", "text")
tiny = CoterieCache("tiny", threshold=3)
[tiny.set(str(number), "text") for number in range(10)]
cache("sharded").set("page", "text"), cache("sharded").get("page")
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Return the options of the CLI for the private socket and for the read-only port."""
    port = reserve_port()
    with closing(Host(tmp_path_factory.mktemp("host"))) as host:
        host.start_worker(http=f"127.0.0.1:{port}")(TRAFFIC)
        until(lambda: is_listening(port))
        yield ("--application", host.application), ("--agent", f"http://127.0.0.1:{port}")


def read_caches(capsys, options, *arguments):
    caches = json.loads(run_ok(capsys, *options, "caches", *arguments, "-o", "json"))["caches"]
    return {cache["name"]: cache for cache in caches}


def test_json_and_metrics_have_the_counts_and_limits(site, capsys):
    private, public = site
    caches = read_caches(capsys, private)
    assert caches == read_caches(capsys, public)
    pages, tiny, sharded = caches[PAGES], caches["cachelib tiny"], caches["django cache sharded"]
    assert 12_000 < pages["bytes"] < 13_000
    expected = {"entries": 3, "hits": 3, "misses": 1, "evictions": 0}
    assert pages.items() >= (expected | {"max_entries": 50, "max_bytes": 100_000}).items()
    assert tiny["evictions"] == 10 - tiny["entries"] >= 7
    assert (sharded["storage"], sharded["entries"], sharded["hits"]) == ("sharded", 1, 1)
    with urlopen(f"{public[1]}/metrics", timeout=10) as response:
        found = families(response.read().decode())
    names = "entries bytes limit_entries limit_bytes hits_total misses_total evictions_total"
    labels = {"cache": PAGES, "storage": "replicated"}
    values = [sample(found[f"coterie_cache_{name}"], **labels) for name in names.split()]
    assert values == [3, pages["bytes"], 50, 100_000, 3, 1, 0]


def test_table_has_the_hit_rate_and_escapes_the_name(site, capsys):
    header, row = run_ok(capsys, *site[0], "caches", PAGES).splitlines()
    cells = dict(zip(header.split()[1:], row.split()[3:], strict=True))
    assert (cells["ENTRIES"], cells["MAX_BYTES"], cells["HIT_RATE"]) == ("3", "100000", "75.0%")
    assert row.isprintable()


def test_password_in_a_name_is_never_shown(site, capsys):
    shown = "cachelib redis://db/1"
    for options in site:
        assert shown in read_caches(capsys, options)
        assert "p@ss" not in run_ok(capsys, *options, "caches")
    for name in shown, "cachelib redis://ann:p@ss@db/1":
        caches = read_caches(capsys, site[0], name, "--largest", "1")
        assert [entry["key"] for entry in caches.pop(shown)["largest"]] == ["key"]
        assert not caches


def test_largest_keys_are_sorted_and_escaped(site, capsys):
    caches = read_caches(capsys, site[0], "--largest", "2")
    assert [entry["key"] for entry in caches[PAGES]["largest"]] == [LARGEST_KEY, "medium"]
    assert [entry["key"] for entry in caches["django cache sharded"]["largest"]] == [":1:page"]
    _, row = run_ok(capsys, *site[0], "caches", PAGES, "--largest", "1").splitlines()
    assert "cookie" in row
    assert row.isprintable()


@pytest.mark.parametrize("names", [[], [PAGES]])
def test_read_only_port_lists_no_keys(site, capsys, names):
    assert "hides sessions" in run_failing(capsys, 4, *site[1], "caches", *names, "--largest", "1")


@pytest.mark.parametrize("count", ["0", "1001", "many"])
def test_invalid_count_is_rejected(site, capsys, count):
    assert "from 1 to 1000" in run_failing(capsys, 2, *site[0], "caches", "--largest", count)


def test_unknown_cache_is_an_error(site, capsys):
    assert "no cache named 'pages'" in run_failing(capsys, 1, *site[0], "caches", "pages")
