"""Tests for the agent's metrics, including their agreement with `docs/reference/metrics.md`."""

import re
import time
from pathlib import Path
from urllib.request import urlopen

import pytest

from coterie.agent.http.metrics import (
    DROP_REASONS,
    MAX_CACHES,
    MAX_MISSING_MEMBERS,
    MEDIA_TYPE,
    metrics,
    text_format,
)
from coterie.cli.demo.cluster import Agent
from coterie.node import Node
from coterie.node.caches.replicated_cache import ReplicatedCache
from tests.agent.http.calling import http_request
from tests.agent.http.scraping import families, sample
from tests.node.trio_nodes import config
from tests.waiting import eventually
from tools import metrics_table

ROOT = Path(__file__).parents[3]


def scrape(node, requests=None):
    """Return the metric families of `node` by name."""
    found = metrics(node, requests or {}, {}, expiry=time.time() + 60)
    return families(text_format(found).decode())


async def test_documentation_lists_exactly_the_exported_metrics(tmp_path):
    limits = {"memory_limit": "1 MiB", "disk_limit": "2 MiB", "data_dir": tmp_path}
    async with Node(config("solo", **limits)) as node:
        node.map("m")["k"] = "v"
        await node.sync(acks=1, timeout=10)
        requests = {("GET", "/healthz", "200"): 7}
        found = scrape(node, requests)
    assert sample(found["coterie_store_limit_bytes"]) == 2**20
    assert sample(found["coterie_disk_limit_bytes"]) == 2**21
    assert sample(found["coterie_disk_commit_seconds"], le="+Inf") > 0
    assert 0 < sample(found["coterie_http_certificate_expiry_seconds"]) <= 60
    assert all(family.documentation for family in found.values())
    rows = [(name, each.type) for name, each in found.items() if not name.startswith("process_")]
    page = (ROOT / "docs" / "reference" / "metrics.md").read_text("utf-8")
    row = r"^\| `(coterie_\w+)(?:\{([\w, ]+)\})?` \| (\w+) \|$"
    table = re.findall(row, page, re.MULTILINE)
    assert [(name, kind) for name, _, kind in table] == rows
    for name, labels, _ in table:
        used = {label for each in found[name].samples for label in each.labels} - {"le"}
        assert used <= {*labels.split(", ")}, name
        assert used or not labels or not found[name].samples, name


def test_metrics_table_is_up_to_date():
    is_current = metrics_table.PAGE.read_text("utf-8") == metrics_table.updated_page()
    assert is_current, "the table is outdated; try: run `python tools/metrics_table.py`"


async def test_member_labels_are_escaped_and_limited():
    awkward = 'a "b" \\c\\n'
    missing = [f"gone-{number:02}" for number in range(MAX_MISSING_MEMBERS + 1)]
    async with Node(config(awkward, expected=[awkward, *missing])) as node:
        found = scrape(node)
        assert sample(found["coterie_member_info"], member=awkward) == 1
        named = [each.labels["member"] for each in found["coterie_missing_member"].samples]
        assert named == missing[:MAX_MISSING_MEMBERS]
        assert sample(found["coterie_expected_members"]) == MAX_MISSING_MEMBERS + 2
        assert sample(found["coterie_present_members"]) == 1


async def test_cache_labels_are_escaped_limited_and_free_of_passwords():
    awkward = 'cachelib "b" \\c\n'
    async with Node(config("solo")) as node:
        for number in range(MAX_CACHES):
            ReplicatedCache(node, f"cachelib {number}").put("key", b"small", None)
        for name in (awkward, "django cache redis://ann:p@ss@db:6379/1"):
            ReplicatedCache(node, name).put("key", bytes(1000), None)
        entries = scrape(node)["coterie_cache_entries"]
    assert len(entries.samples) == MAX_CACHES
    assert sample(entries, cache=awkward, storage="replicated") == 1
    assert sample(entries, cache="django cache redis://db:6379/1", storage="replicated") == 1


@pytest.mark.source_dependent
def test_drop_reasons_match_gossip_source():
    source = "".join(file.read_text("utf-8") for file in (ROOT / "gossip").rglob("*.py"))
    assert {*re.findall(r'(?:Dropped\(|_drops\[)"([^"]+)"', source)} == {*DROP_REASONS}


async def test_member_activity_is_counted():
    async with Node(config("one")) as one, Node(config("two", join=[str(one.address)])) as two:
        await eventually(lambda: one.readiness.ready and two.readiness.ready)
        before = scrape(one)
        two.answer("load", lambda _: 3)
        assert len([answer async for answer in await one.query("load")]) == 1
        two.counter("c").increment()
        await two.sync(acks="all", timeout=10)
        await eventually(lambda: sample(scrape(one)["coterie_converged"]) == 1)
        after, others = scrape(one), scrape(two)
    assert sample(after["coterie_queries_sent_total"]) == 1
    assert sample(after["coterie_query_answers_total"]) == 1
    assert sample(others["coterie_queries_received_total"]) == 1
    assert sample(others["coterie_store_writes_total"]) == 1
    assert sample(after["coterie_members"], state="alive") == 2
    grown = ("sent_datagrams", "sent_bytes", "received_datagrams", "received_bytes")
    for name in [f"coterie_{each}_total" for each in grown]:
        assert sample(after[name]) > sample(before[name])


def test_requests_are_counted_by_route(agent: Agent) -> None:
    for target in ("/v1/maps/m/one", "/v1/maps/m/two", "/v1/nothing"):
        http_request(agent, "GET", target)
    http_request(agent, "PATCH", "/v1/tags")
    http_request(agent, "GET", "/healthz", headers={"Host": "evil.example"})
    with urlopen(f"{agent.http}/metrics", timeout=10) as response:
        assert response.headers["content-type"] == MEDIA_TYPE
        family = families(response.read().decode())["coterie_http_requests_total"]
    assert sample(family, method="GET", route="/v1/maps/{name}/{key}", code="404") == 2
    assert sample(family, method="GET", route="other", code="404") == 1
    assert sample(family, method="other", route="/v1/tags", code="405") == 1
    assert sample(family, method="GET", route="other", code="403") == 1
