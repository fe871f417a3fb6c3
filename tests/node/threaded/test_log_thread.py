"""A failing log handler loses the current record, and affects nothing else."""

import logging
import threading

import pytest

from coterie import BlockingNode, Node
from coterie.node.threaded.log_thread import log_thread
from tests.node.trio_nodes import config

log = logging.getLogger("coterie")


class RemoteHandler(logging.Handler):
    """Simulates sending records to a log server that may be down."""

    def __init__(self, error=None):
        super().__init__()
        self.lines, self.error, self.errors_handled = [], error, 0

    def emit(self, record):
        if self.error is not None:
            raise self.error
        self.lines.append(record.getMessage())

    def handleError(self, record):  # noqa: N802
        self.errors_handled += 1


@pytest.fixture
def handlers():
    """Install two handlers, of which the first fails."""
    # The nodes of earlier tests may have left records in the queue.
    log_thread.flush(20)
    earlier = {*threading.enumerate()} - {threading.current_thread()}

    def is_from_this_test(record):
        # A node that an earlier test has left running may log at any time.
        return not any(each.ident == record.thread and each.is_alive() for each in earlier)

    both = RemoteHandler(ConnectionError("the log server is away")), RemoteHandler()
    for handler in both:
        handler.addFilter(is_from_this_test)
        log.addHandler(handler)
    log.setLevel(logging.INFO)
    yield both
    for handler in both:
        log.removeHandler(handler)
    log.setLevel(logging.NOTSET)


@pytest.mark.parametrize("error", [ConnectionError("away"), SystemExit(1)])
def test_logging_continues_after_a_handler_fails(handlers, error):
    first, second = handlers
    first.error = error
    with BlockingNode(config("a", secret=None)):
        log_thread.flush(20)
        first.error = None
    with BlockingNode(config("b", secret=None)):
        log_thread.flush(20)
    assert len(first.lines) == 1
    if isinstance(error, Exception):
        assert first.errors_handled == 1
        assert len(second.lines) == 2


async def test_trio_node_survives_a_failing_handler(handlers):
    first, second = handlers
    async with Node(config("a", secret=None)) as node:
        assert node.phase == "running"
    assert first.errors_handled == len(second.lines) == 1


def test_application_filters_apply_to_the_nodes_records(handlers):
    _, second = handlers

    def chosen(record):
        if "listening" in record.getMessage():
            return False
        raise ValueError("a filter that fails")

    log.addFilter(chosen)
    try:
        with BlockingNode(config("a", secret=None)) as node:
            node._require_thread().call(log.info, "another line")
            log_thread.flush(20)
    finally:
        log.removeFilter(chosen)
    assert second.lines == ["another line"]
