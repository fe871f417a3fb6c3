"""The agent handles the natural first requests of a client."""

from types import SimpleNamespace

import pytest
import trio

from tests.agent.http.calling import http_request
from tests.agent.http.served import served
from tests.ports import reserve_port


async def send(address, *request):
    return await trio.to_thread.run_sync(http_request, SimpleNamespace(http=address), *request)


@pytest.mark.parametrize(
    ("body", "warnings"),
    [('{"ttl": 3}', 1), ('{"acks": 9}', 1), ("ttl=3", 1), ('{"note": "ttl"}', 0), (None, 0)],
)
async def test_option_in_the_body_of_a_set_put_is_logged(body, warnings, caplog):
    async with served() as address:
        status, _, content = await send(address, "PUT", "/v1/sets/banned/host", body)
    assert (status, content) == (200, {"value": ["host"]})
    assert caplog.text.count("ignoring `ttl` or `acks`") == warnings


@pytest.mark.slow
async def test_first_agent_passes_its_first_readiness_check():
    async with served(bind=f"127.0.0.1:{reserve_port()}") as address:
        status, _, content = await send(address, "GET", "/readyz")
    assert status == 200, content
