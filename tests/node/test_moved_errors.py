"""Pickles of the errors whose modules have moved since 0.6.0 still load."""

import pickle

import pytest

from coterie.node import NodeError


@pytest.mark.parametrize(
    "path", [b"observers\nLostWritesError", b"initial_data\nInitialDataMissing"]
)
def test_error_class_loads_from_its_former_module(path):
    assert issubclass(pickle.loads(b"ccoterie.node.%s\n." % path), NodeError)
