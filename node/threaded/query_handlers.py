"""Runs the query handlers of a `BlockingNode` in threads, where they may block."""

from functools import partial
from typing import Any

import trio

from coterie.node.errors import NodeError
from coterie.node.messaging import Answerer, Question

MAX_HANDLER_THREADS = 16
"""Maximum number of threads that handle a topic's queries concurrently. Further queries wait."""


def in_worker_thread(function: Answerer) -> Answerer:
    """Wrap a query handler so that it runs in a worker thread."""
    limiter = trio.CapacityLimiter(MAX_HANDLER_THREADS)
    run = partial(trio.to_thread.run_sync, abandon_on_cancel=True, limiter=limiter)
    return lambda question: run(call_handler, function, question)


def call_handler(function: Answerer, question: Question) -> Any:
    """Return the response of `function` to `question`.

    A `sys.exit()` in the handler fails the query but does not stop the node, just as it would not
    stop the process from any other thread.
    """
    try:
        return function(question)
    except SystemExit as error:
        raise NodeError(
            "the query handler called sys.exit(), which cannot exit the process from a thread"
        ) from error
