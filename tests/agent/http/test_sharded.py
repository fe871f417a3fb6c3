"""Tests for the sharded map routes."""

import pytest

from coterie.agent.client import AgentProblemError
from tests.agent.http.calling import http_request


def path(agent, *parts):
    return agent.client.request("GET", "v1", "sharded", *parts)


def test_entries_are_put_read_and_deleted(agent):
    put = agent.client.request("PUT", "v1", "sharded", "m", "a/b", body='{"x": [1]}')
    assert put == {"value": {"x": [1]}}
    assert path(agent, "m", "a/b") == {"value": {"x": [1]}}
    agent.client.request("DELETE", "v1", "sharded", "m", "a/b")
    agent.client.request("DELETE", "v1", "sharded", "m", "a/b")
    with pytest.raises(AgentProblemError) as absent:
        path(agent, "m", "a/b")
    assert absent.value.status == 404


def test_map_is_read_page_by_page(agent):
    for number in range(25):
        agent.client.request("PUT", "v1", "sharded", "pages", f"k{number}", body=f"{number}")
    found, after, pages = {}, None, 0
    while pages == 0 or after is not None:
        page = agent.client.get("v1", "sharded", "pages", after=after, limit="10")
        assert len(page["value"]) <= 10
        assert not found.keys() & page["value"].keys()
        found, after, pages = found | page["value"], page["next"], pages + 1
    assert (found, pages) == ({f"k{number}": number for number in range(25)}, 3)


def test_conditional_writes_are_rejected(agent):
    body, header = b"1", {"If-None-Match": "*"}
    for method in ("PUT", "DELETE"):
        assert http_request(agent, method, "/v1/sharded/m/k", body, header)[0] == 400


@pytest.mark.parametrize("query", ["limit=0", "limit=x", "after=x", "after=1.xy", "after=5000.00"])
def test_invalid_page_parameters_return_400(agent, query):
    assert http_request(agent, "GET", f"/v1/sharded/pages?{query}")[0] == 400
