"""Restarts the HTTP server after an error, so that a bug in the server never stops the node."""

import logging
from collections.abc import Awaitable, Callable

import trio

from coterie.node.logs.events import log_event

log = logging.getLogger("coterie")

SERVER_RETRY_SECONDS = 10.0


async def supervise_server(serve: Callable[[], Awaitable[None]], stopped: trio.Event) -> None:
    """Run `serve`, which must return once `stopped` is set, and retry it after an exception."""
    while not stopped.is_set():
        try:
            await serve()
        except Exception:
            log.exception(
                "the HTTP server failed; retrying in %g s",
                SERVER_RETRY_SECONDS,
                extra=log_event("http.failed", "seconds"),
            )
            with trio.move_on_after(SERVER_RETRY_SECONDS):
                await stopped.wait()
