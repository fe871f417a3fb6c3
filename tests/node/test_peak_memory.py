"""Operations on large values allocate little beyond the data."""

import json
import tracemalloc
from contextlib import asynccontextmanager
from itertools import islice
from random import Random

import pytest

from coterie import Node
from coterie.agent.http import entries, sharded, watching
from coterie.agent.http.requests import bodies
from coterie.agent.http.requests.idempotency import etag
from coterie.crdt import HybridClock, LWWMap, Store
from coterie.node.configuration.key_derivation import new_secret
from tests.node.trio_nodes import config

MIB = 2**20
PAGES = {f"page {number:03}": Random(number).randbytes(MIB // 4) for number in range(120)}
DATA_BYTES = 30 * MIB
ALLOWANCE_BYTES = 15 * MIB


@asynccontextmanager
async def allocating_at_most(size):
    tracemalloc.start()
    try:
        yield
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak <= size


def settings(tmp_path, name="a", **others):
    return config(name, secret=SECRET, data_dir=tmp_path / name, **others)


SECRET = new_secret()


@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("disk_key", [None, new_secret()], ids=["plain", "new disk key"])
async def test_start_holds_the_data_once(tmp_path, disk_key, is_sharded):
    async with Node(settings(tmp_path)) as node:
        if is_sharded:
            for key, value in PAGES.items():
                await node.sharded("pages").put(key, value, timeout=30)
        else:
            node.map("pages").update(PAGES)
    for _ in range(2):
        async with (
            allocating_at_most(DATA_BYTES + ALLOWANCE_BYTES),
            Node(settings(tmp_path, disk_key=disk_key)) as node,
        ):
            if is_sharded:
                assert await node.sharded("pages").get("page 119", timeout=30) == PAGES["page 119"]
            else:
                assert len(node.map("pages")) == len(PAGES)


async def test_backup_and_restore_work_in_slices_of_bytes(tmp_path):
    async with Node(settings(tmp_path)) as node:
        node.map("pages").update(PAGES)
        await node.sync(acks=1, timeout=60)
        async with allocating_at_most(ALLOWANCE_BYTES):
            await node.backup(tmp_path / "backup")
    async with Node(settings(tmp_path, "b")) as node:
        async with allocating_at_most(DATA_BYTES + ALLOWANCE_BYTES):
            await node.restore(tmp_path / "backup")
        assert node.map("pages").value == PAGES


@pytest.mark.parametrize("small_entries", [0, 1000])
async def test_messages_of_large_values_are_encoded_one_at_a_time(small_entries):
    store = Store("a", HybridClock())
    store.open("a", LWWMap).update({f"{number}": number for number in range(small_entries)})
    store.open("b", LWWMap).update(PAGES)
    keys = dict.fromkeys(sorted(store.entries), ())
    sent = []
    async with allocating_at_most(3 * MIB):
        for included, _ in store.encode_messages(keys, 64_000, for_range_sync=True):
            sent += included
    assert sent == list(keys)


@pytest.mark.parametrize("ttl", [None, 3600])
async def test_export_of_large_values_is_streamed_and_keeps_its_etag(monkeypatch, ttl):
    monkeypatch.setattr(bodies, "ITEMS_PER_TIME_CHECK", len(PAGES))
    # This stands for a very fast host.
    monkeypatch.setattr(bodies, "SLICE_SECONDS", 60)
    async with Node(config("a", secret=SECRET)) as node:
        pages = node.map("pages")
        pages.update(PAGES, ttl=ttl)
        async with allocating_at_most(ALLOWANCE_BYTES):
            response = entries.MapRoutes.render(None, pages)
            tag = etag(response)
        # The body belongs to the moment of its ETag.
        pages["page 119"] = b""
        body = b"".join([part async for part in response.source])
        assert tag == etag(bodies.Response(body))
        assert len(json.loads(body)["value"]["page 119"]["base64"]) > MIB // 4


async def test_snapshot_of_a_watch_is_encoded_in_slices_of_bytes():
    async with Node(config("a", secret=SECRET)) as node:
        node.map("pages").update(PAGES)
        async with allocating_at_most(ALLOWANCE_BYTES):
            assert sum(map(len, watching._value_fragments(node.map("pages")))) > DATA_BYTES


async def test_page_of_a_sharded_map_is_streamed_if_it_is_large():
    async with Node(config("a", secret=SECRET)) as node:
        pages = node.sharded("pages")
        for key, value in islice(PAGES.items(), 100):
            await pages.put(key, value, timeout=30)
        response = await bodies.buffered_response(sharded._page_parts(pages, 0, b"", 99))
        page = json.loads(b"".join([part async for part in response.source]))
        assert (len(page["value"]), type(page["next"])) == (99, str)


def test_chunks_of_a_snapshot_are_small_on_a_fast_host(monkeypatch):
    monkeypatch.setattr(bodies, "SLICE_SECONDS", 60)
    fragments = [str(number) * (MIB // 4) for number in range(10)]
    chunks = list(bodies.coalesce(iter(fragments)))
    assert "".join(chunks) == "".join(fragments)
    assert max(map(len, chunks)) == MIB
