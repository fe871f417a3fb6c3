"""A process with an embedded node, which makes the calls that the soak sends through a pipe."""

import inspect
import logging
import os
import signal
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

import trio

from coterie.gossip import Address
from coterie.node import Config, Node

STARTED = 0
"""The ID of the message that announces the end of the node's start. Calls have positive IDs."""


def run_worker(pipe: Connection, config: Config, blocked: list[Address], log: Path) -> None:
    """Run a node until `SIGTERM` arrives. Exit at once if the soak closes `pipe`."""
    # Ctrl-C must reach only the soak.
    os.setsid()
    with log.open("a") as file:
        os.dup2(file.fileno(), 2)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    trio.run(_serve, pipe, config, blocked)


async def _serve(pipe: Connection, config: Config, blocked: list[Address]) -> None:
    node = Node(config)
    node.block(blocked)
    with trio.open_signal_receiver(signal.SIGTERM) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_receive_calls, pipe, node, nursery)
            async with node:
                pipe.send((STARTED, node.name))
                await anext(signals)
            nursery.cancel_scope.cancel()


async def _receive_calls(pipe: Connection, node: Node, nursery: trio.Nursery) -> None:
    """Make each call and send its result or exception. A repeated ID cancels the call."""
    scopes: dict[int, trio.CancelScope] = {}

    async def finish(call_id: int, coroutine) -> None:
        result = None
        with scopes[call_id]:
            try:
                result = await coroutine
            except Exception as error:  # noqa: BLE001  # the caller raises the error
                result = error
        del scopes[call_id]
        pipe.send((call_id, result))

    while True:
        await trio.lowlevel.wait_readable(pipe)
        try:
            call_id, steps = pipe.recv()
        except EOFError, OSError:
            os._exit(1)
        if steps is None:
            scopes.get(call_id, trio.CancelScope()).cancel()
            continue
        result = _evaluate(node, steps)
        if inspect.iscoroutine(result):
            scopes[call_id] = trio.CancelScope()
            nursery.start_soon(finish, call_id, result)
        else:
            pipe.send((call_id, result))


def _evaluate(result, steps):
    """Apply `steps`, each an attribute name or a function, with the arguments of a call or None."""
    try:
        for name, arguments in steps:
            result = partial(name, result) if callable(name) else getattr(result, name)
            if arguments is not None:
                result = result(*arguments[0], **arguments[1])
    except Exception as error:  # noqa: BLE001  # the caller raises the error
        return error
    return result
