"""A streamed page whose holders fail is aborted, and logged without a traceback."""

import http.client
from contextlib import closing
from types import SimpleNamespace

import pytest
import trio
from h2.errors import ErrorCodes

from coterie.agent.http import sharded
from coterie.agent.http.requests import bodies
from coterie.agent.http.requests.problems import Problem
from tests.agent.http.calling import http_request
from tests.agent.http.http2_client import GET, Channel
from tests.agent.http.served import served


def read_over_http1(address):
    with pytest.raises(http.client.IncompleteRead):
        http_request(SimpleNamespace(http=address), "GET", "/v1/sharded/m")


def read_over_http2(address):
    with closing(Channel(address)) as channel:
        events = channel.wait(channel.request([*GET[:3], (":path", "/v1/sharded/m")]))
    assert events[-1].error_code == ErrorCodes.INTERNAL_ERROR


@pytest.mark.parametrize("read", [read_over_http1, read_over_http2])
async def test_page_is_aborted_without_a_traceback(read, monkeypatch, caplog):
    async def failing_page(*_):
        yield b'{"value":{'
        raise Problem(503, "no holder responded")

    monkeypatch.setattr(bodies, "MAX_BODY_BYTES", 1)
    monkeypatch.setattr(sharded, "_page_parts", failing_page)
    async with served() as address:
        await trio.to_thread.run_sync(read, address)
    assert "aborting a response: no holder responded" in caplog.text
    assert not any(record.exc_info for record in caplog.records)
