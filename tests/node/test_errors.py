"""Errors keep their details when they leave a nursery, or are pickled for a parent process."""

import copy
import pickle

import pytest

from coterie.agent.client import AgentProblemError
from coterie.node import NoSuchService, SyncTimeout, errors
from coterie.node.concurrency.node_lock import ValueClosed
from coterie.sim import InvariantViolation

RAISED = [
    errors.NodeError("it stopped", why="the disk is full", remedy="use another disk"),
    errors.ConfigError("bind", "'x' is not an address", remedy="127.0.0.1"),
    errors.TransientConfigError("bind", "no address", why="the machine starts"),
    errors.CallTimeout("the call took longer than 1 s"),
    SyncTimeout(1, 3, ("web-2", "web-3")),
    NoSuchService("there is no 'api'", "web-1"),
    ValueClosed("the node has left", remedy="a new Node"),
    AgentProblemError(404, {"title": "Not Found", "detail": "no such name"}),
    InvariantViolation(
        invariant="sound", words="it is sound", detail="it is not", node="n1", time=1.5, seed=7,
        replay="coterie sim",
    ),
]  # fmt: skip


@pytest.mark.parametrize("error", RAISED, ids=lambda error: type(error).__name__)
def test_error_survives_pickling_and_copying(error):
    error.add_note("in a worker")
    pickles = [pickle.loads(pickle.dumps(error, each)) for each in range(2, 6)]
    for other in (*pickles, copy.copy(error)):
        assert type(other) is type(error)
        assert str(other) == str(error)
        assert other.args == error.args
        assert vars(other) == vars(error)


def test_error_that_is_unwrapped_from_a_group_keeps_its_cause():
    error = errors.StartError("cannot open the data directory")
    error.__cause__ = cause = PermissionError()
    with pytest.raises(errors.StartError) as caught, errors.unwrap_single_exception():
        raise ExceptionGroup("from a nursery", [error])
    assert caught.value is error
    assert error.__cause__ is cause
