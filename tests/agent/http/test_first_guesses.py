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
    ("body", "status"),
    [
        ('{"ttl": 3}', 400),
        ('{"acks": 9}', 400),
        ("ttl=3", 400),
        ('{"note": "ttl"}', 200),
        (None, 200),
    ],
)
async def test_option_in_the_body_of_a_set_put_is_refused(body, status):
    async with served() as address:
        assert (await send(address, "PUT", "/v1/sets/banned/host", body))[0] == status
        _, _, content = await send(address, "GET", "/v1/sets/banned")
    assert content == {"value": ["host"] * (status == 200)}


@pytest.mark.slow
async def test_first_agent_passes_its_first_readiness_check():
    async with served(bind=f"127.0.0.1:{reserve_port()}") as address:
        status, _, content = await send(address, "GET", "/readyz")
    assert status == 200, content
