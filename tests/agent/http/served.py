"""Runs an agent inside the test process."""

from contextlib import asynccontextmanager
from functools import partial

import trio

from coterie.agent.daemon import serve
from coterie.agent.discovery_listeners import open_discovery_listeners
from coterie.agent.process.listeners import open_listeners
from coterie.node import Config
from tests.agent.http.calling import http_request


@asynccontextmanager
async def served(**settings):
    """Run an agent with `settings`, and yield its HTTP address without the scheme."""
    defaults = {"bind": "127.0.0.1:0", "http": "127.0.0.1:0", "data_dir": ":memory:"}
    config = Config(name="agent", **defaults | settings)
    with open_listeners(config) as listeners, open_discovery_listeners(config) as discovery:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(serve, config, listeners, discovery=discovery))
            yield listeners.url("").removeprefix("://")
            nursery.cancel_scope.cancel()


def ok(agent, method, target, body=None):
    status, kind, content = http_request(agent, method, target, body)
    assert (status, kind) == (200, "application/json"), content
    return content
