"""The public classes of `coterie.node` must be documented."""

import inspect

import pytest

import coterie.node

CLASSES = [
    kind for name in coterie.node.__all__ if inspect.isclass(kind := getattr(coterie.node, name))
]


@pytest.mark.parametrize("kind", CLASSES)
def test_public_class_and_its_methods_have_docstrings(kind):
    own = [base for base in kind.__mro__ if base.__module__.startswith("coterie.")]
    members = {name: member for base in reversed(own) for name, member in vars(base).items()}
    calls = {
        name
        for name, member in members.items()
        if not name.startswith("_") and (inspect.isroutine(member) or isinstance(member, property))
    }
    assert vars(kind)["__doc__"]
    assert not {name for name in calls if not inspect.getdoc(getattr(kind, name))}
