"""A log handler of the program that fails costs one line, and nothing else."""

import logging

import pytest

from coterie import BlockingNode, Node
from coterie.node.threaded.log_thread import log_thread
from tests.node.test_node import config

log = logging.getLogger("coterie")


class ToServer(logging.Handler):
    """Sends lines to a server that may be away."""

    def __init__(self, error=None):
        super().__init__()
        self.lines, self.error, self.told = [], error, 0

    def emit(self, record):
        if self.error is not None:
            raise self.error
        self.lines.append(record.getMessage())

    def handleError(self, record):  # noqa: N802
        self.told += 1


@pytest.fixture
def handlers():
    """Two, of which the first one fails."""
    both = ToServer(ConnectionError("the log server is away")), ToServer()
    for handler in both:
        log.addHandler(handler)
    log.setLevel(logging.INFO)
    yield both
    for handler in both:
        log.removeHandler(handler)
    log.setLevel(logging.NOTSET)


@pytest.mark.parametrize("error", [ConnectionError("away"), SystemExit(1)])
def test_lines_go_on_after_a_handler_that_fails(handlers, error):
    first, second = handlers
    first.error = error
    with BlockingNode(config("a", secret=None)):
        log_thread.flush(20)
        first.error = None
    with BlockingNode(config("b", secret=None)):
        log_thread.flush(20)
    assert len(first.lines) == 1
    if isinstance(error, Exception):
        assert first.told == 1
        assert len(second.lines) == 2


async def test_a_node_under_trio_goes_on_too(handlers):
    first, second = handlers
    async with Node(config("a", secret=None)) as node:
        assert node.phase == "running"
    assert first.told == len(second.lines) == 1


def test_filters_of_the_program_choose_what_a_node_logs(handlers):
    _, second = handlers

    def chosen(record):
        if "listening" in record.getMessage():
            return False
        raise ValueError("a filter that fails")

    log.addFilter(chosen)
    try:
        with BlockingNode(config("a", secret=None)) as node:
            node._running().call(log.info, "another line")
            log_thread.flush(20)
    finally:
        log.removeFilter(chosen)
    assert second.lines == ["another line"]
