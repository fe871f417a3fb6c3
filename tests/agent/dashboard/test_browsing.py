"""Tests for the paginated data routes that the dashboard uses."""

import json
from http.client import HTTPConnection
from urllib.parse import urlencode

import pytest
import trio

from coterie.agent.http import browsing
from tests.agent.http.served import served


@pytest.fixture
async def fetch():
    """Yield a function that sends a request and returns the status and the decoded body."""
    async with served() as address:

        def send(method, target, body=None, **query):
            connection = HTTPConnection(address, timeout=30)
            connection.request(method, f"{target}?{urlencode(query)}", body)
            response = connection.getresponse()
            content = json.loads(response.read())
            connection.close()
            return response.status, content

        async def fetch(*arguments, **query):
            return await trio.to_thread.run_sync(lambda: send(*arguments, **query))

        yield fetch


async def all_pages(fetch, **query):
    """Return the rows of each page."""
    pages, start = [], ""
    while start is not None:
        status, page = await fetch("GET", "/v1/dashboard/data", start=start, **query)
        assert status == 200, page
        assert len(page["rows"]) <= browsing.MAX_PAGE_ROWS
        pages.append(page["rows"])
        start = page["next"]
    return pages


async def test_pagination_returns_each_entry_once_in_order(fetch, monkeypatch):
    monkeypatch.setattr(browsing, "MAX_PAGE_ROWS", 40)
    entries = {f"key-{number:04}": number for number in range(120)}
    await fetch("PUT", "/v1/maps/big", json.dumps(entries))
    await fetch("PUT", "/v1/sets/big-set", json.dumps(list(entries)))
    for type_, name in (("map", "big"), ("set", "big-set")):
        pages = await all_pages(fetch, name=name, type=type_)
        assert [len(rows) for rows in pages] == [40, 40, 40]
        assert [row["key"] for rows in pages for row in rows] == list(entries)
        (pages,) = await all_pages(fetch, name=name, type=type_, find="KEY-011")
        assert [row["key"] for row in pages] == [f"key-011{number}" for number in range(10)]
    ((big, big_set),) = await all_pages(fetch)
    assert (big["type"], big["entries"], big_set["key"]) == ("map", 120, "big-set")


async def test_search_that_times_out_resumes_on_next_page(fetch, monkeypatch):
    entries = {f"key-{number}": number for number in range(5)}
    await fetch("PUT", "/v1/maps/m", json.dumps(entries))
    monkeypatch.setattr(browsing, "SEARCH_SECONDS", -1.0)
    _, page = await fetch("GET", "/v1/dashboard/data", name="m", type="map", find="key-4")
    assert page["rows"] == []
    monkeypatch.undo()
    _, page = await fetch(
        "GET", "/v1/dashboard/data", name="m", type="map", find="key-4", start=page["next"]
    )
    assert [row["key"] for row in page["rows"]] == ["key-4"]


async def test_long_value_is_truncated_in_list_and_readable_in_full(fetch):
    value = json.dumps("é" * 5000, ensure_ascii=False)
    await fetch("PUT", "/v1/maps/m/long", value.encode())
    _, page = await fetch("GET", "/v1/dashboard/data", name="m", type="map")
    (row,) = page["rows"]
    assert (row["text"], row["cut_from"]) == (value[: browsing.MAX_PREVIEW_CHARS], 5002)
    place = page["path"][0]["place"]
    status, full = await fetch("GET", "/v1/dashboard/data", place=place, key="long")
    assert (status, full) == (200, {"text": value, "version": row["version"], "entries": 1})
    await fetch("DELETE", "/v1/maps/m/long")
    assert "text" not in (await fetch("GET", "/v1/dashboard/data", place=place, key="long"))[1]


async def test_invalid_cursors_and_names_are_rejected(fetch):
    await fetch("PUT", "/v1/maps/m/x", "1")
    _, page = await fetch("GET", "/v1/dashboard/data", name="m", type="map")
    place = page["path"][0]["place"]
    for query in (
        {"place": "é"},
        {"place": "AAAA"},
        {"place": page["rows"][0]["start"]},
        {"place": place, "start": "AW0AAQ=="},
        {"name": "x" * 5000, "type": "map"},
    ):
        status, problem = await fetch("GET", "/v1/dashboard/data", **query)
        assert (status, bool(problem["detail"])) == (400, True), query


async def test_ormap_counts_its_keys_and_not_the_entries_of_its_values(fetch, monkeypatch):
    for key in ("a", "b"):
        await fetch("POST", "/v1/ormaps/o", json.dumps({"path": [key], "add": ["x", "y", "z"]}))
    ((row,),) = await all_pages(fetch)
    _, page = await fetch("GET", "/v1/dashboard/data", place=row["place"])
    assert (row["entries"], page["entries"], "has_more" in row) == (2, 2, False)
    monkeypatch.setattr(browsing, "MAX_COUNTED_KEYS", 1)
    ((row,),) = await all_pages(fetch)
    assert (row["entries"], row["has_more"]) == (1, True)
