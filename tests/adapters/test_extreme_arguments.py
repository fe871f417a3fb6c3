"""No argument of an adapter's operation can stop its node or another member."""

import inspect
from contextlib import suppress

from coterie.adapters.operations import OPERATIONS
from coterie.adapters.operations.sharded_cache import ShardedCache
from coterie.adapters.shared_node import _Shared
from tests.extreme_values import generate_changes, sample_sizes, spoil, substitute
from tests.node.extreme_calls import surviving_pair

ARGUMENTS = {
    "by": 1, "cull": 3, "data": b"data", "expected": 1, "hits": 1, "key": "key", "kind": "fixed",
    "lifetime": 60, "must_exist": None, "name": "name", "pattern": "*", "rate": 5, "seconds": 60,
    "payload": 1, "size": 2, "start": "", "topic": "topic", "ttl": 60, "value": 1,
}  # fmt: skip
"""A valid argument for each parameter name. An operation with another parameter fails the test."""


def valid_arguments(function):
    return [ARGUMENTS[name] for name in inspect.signature(function).parameters if name != "self"]


def every_operation():
    """Yield the name of each operation with valid arguments, including each call of a cache."""
    for name, function in OPERATIONS.items():
        if not name.startswith("cache"):
            yield name, valid_arguments(function)
    for method, function in inspect.getmembers(ShardedCache, inspect.isfunction):
        if not method.startswith("_"):
            calls = [[method, *valid_arguments(function)]]
            for is_sharded, wait in (False, "nothing"), (False, "members"), (True, "members"):
                yield "cache", ["django cache name", 2, 3, is_sharded, wait, calls]
    for is_sharded in (False, True):
        arguments = ["django cache name", 2, 3, is_sharded, "members", [["put", "key", 1, 60]]]
        yield "cache.write", [[2, 1000, 0], *arguments]


@sample_sizes(3, 200)
def test_extreme_arguments_never_stop_a_member(count, tmp_path, monkeypatch):
    def run(node, name, arguments):
        for attribute in ("node", "started", "ready"):
            monkeypatch.setattr(_Shared, attribute, node)
        OPERATIONS[name](*arguments)

    monkeypatch.setattr(_Shared, "agent", None)
    with surviving_pair(tmp_path) as (a, b):
        for seed, (name, valid) in enumerate(every_operation()):
            run(a, name, valid)
            for changes in generate_changes(valid, seed, count):
                print(name, valid, changes)
                if name == "cache":
                    # A creation needs a missing key, and the other calls an existing integer.
                    is_creation = valid[-1][0][0] in ("add", "begin")
                    setup = ["delete", "key"] if is_creation else ["put", "key", 1, 60]
                    run(a, name, [*valid[:-1], [setup]])
                with suppress(Exception):
                    for node in (a, b, a):
                        arguments = substitute(valid, changes)
                        run(node, name, arguments)
                        spoil(arguments)
                assert (a.phase, b.phase) == ("running", "running")
