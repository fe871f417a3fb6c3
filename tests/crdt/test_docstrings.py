"""Runs the examples in the docstrings of `coterie.crdt`."""

import doctest
import pkgutil
from importlib import import_module

import pytest

from coterie import crdt
from coterie.crdt.core.schema import TYPES

MODULES = [module.name for module in pkgutil.walk_packages(crdt.__path__, "coterie.crdt.")]


@pytest.mark.parametrize("name", ["crdt", *MODULES])
def test_module_doctests_pass(name: str) -> None:
    assert doctest.testmod(import_module(name)).failed == 0


def test_every_type_has_an_example() -> None:
    finder = doctest.DocTestFinder(recurse=False)
    for kind in TYPES.values():
        (example,) = finder.find(kind)
        assert example.examples, f"{kind.__name__} has no example"
