"""The benchmark of bursts of requests, with a few clients."""

import asyncio
import io
import sys
from functools import partial

import pytest

from coterie.bench import bursts, overload
from coterie.bench.measure import UNFINISHED

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads memory from /proc")


def figures(burst):
    notes = []
    rows = list(bursts.measure_burst(burst, notes.append))
    if notes:
        pytest.skip(notes[0])
    return {row.label.rpartition(": ")[2]: row for row in rows}


@pytest.mark.slow
@pytest.mark.parametrize("burst", bursts.BURSTS, ids=lambda burst: burst.description)
def test_small_burst_is_served_and_measured(burst, monkeypatch):
    monkeypatch.setattr(bursts, "which", lambda name: None)
    rows = figures(burst._replace(clients=3))
    assert rows["failed requests"].value == 0
    assert 0 < rows["last response"].value < UNFINISHED
    assert rows["peak memory"].value > 10
    absent = [other.product for other in rows["peak memory"].comparisons if other.value is None]
    assert absent == ["consul"] * (burst.api == "consul")


@pytest.mark.slow
def test_error_responses_count_as_failures():
    rows = figures(bursts.Burst(3, "errors", partial(bursts.reads, "/v1/maps/m/absent", {})))
    assert rows["failed requests"].value == 3


@pytest.mark.slow
def test_unanswered_requests_count_as_failures_and_have_no_time(monkeypatch):
    async def wait_for_nothing(clients, count):
        return [(await clients.connect()).reader.read() for _ in range(count)]

    monkeypatch.setattr(bursts, "BURST_TIMEOUT_SECONDS", 0.01)
    rows = figures(bursts.Burst(3, "silent clients", wait_for_nothing))
    assert rows["failed requests"].value == 3
    assert rows["last response"].value == UNFINISHED


@pytest.mark.slow
def test_missing_package_skips_its_burst_with_a_note(monkeypatch):
    monkeypatch.setitem(sys.modules, "grpc", None)
    notes = []
    assert list(overload.measure(notes.append, only="gRPC")) == []
    assert notes[-1].startswith("skipping burst of 1,000 gRPC watches: import of grpc")


def test_stream_that_ends_after_a_comment_is_a_failure():
    async def watch():
        reader = asyncio.StreamReader()
        reader.feed_data(b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n")
        reader.feed_data(b"transfer-encoding: chunked\r\n\r\n8\r\n: here\n\n\r\n6\r\nda")
        reader.feed_eof()
        await bursts.Connection(reader, io.BytesIO()).call("GET", "/v1/watch")

    with pytest.raises(asyncio.IncompleteReadError):
        asyncio.run(watch())
