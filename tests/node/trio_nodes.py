"""Configures and inspects the nodes of trio tests, which use real sockets on loopback."""

from typing import Any

import trio

from coterie.node import (
    Config,
    Node,
)


def config(name: str, **settings: Any) -> Config:
    defaults = {"bind": "127.0.0.1:0", "secret": "between us", "profile": "local"}
    return Config(name=name, **(defaults | {"data_dir": ":memory:"} | settings))


def states(node: Node) -> list[str]:
    return [member.state for member in node.members()]


async def until_seen(node, name, *, status):
    """Wait until all instances of the service `name` have `status`, and return them."""
    instances, changes = [], node.services.watch(name)
    with trio.fail_after(30):
        while {instance.status for instance in instances} != {status}:
            instances = await anext(changes)
    return instances
