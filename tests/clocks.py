"""A pytest plugin that separates the tests in virtual time from the tests in real time.

A simulation keeps a core busy, and never waits. A test of real processes mostly waits, but has
timeouts. Side by side, the simulations would make those timeouts expire. `--clock` therefore
selects one kind, and the Makefile runs the two kinds in turn:

* `--clock virtual` starts one worker per core.
* `--clock real` starts more workers than cores, and begins with the files that may take longest.
"""

import os
from collections import Counter
from pathlib import Path

import pytest

from tests.tiers import Selection, contains, selection

VIRTUAL_PATHS = """
    tests/crdt tests/deployments tests/gossip tests/scaling tests/sim tests/test_architecture.py
    tests/node/coordination/test_cost_of_a_change.py tests/node/coordination/test_shard_metadata.py
    tests/node/coordination/test_stale_values.py tests/node/erasure/test_rounds.py
    tests/node/operations/test_waiting_writes.py tests/node/remedies tests/node/work/test_faults.py
    tests/node/test_compacted_catch_up.py tests/node/test_data_model.py
    tests/node/test_join_in_parts.py tests/node/test_months.py
    tests/node/test_unreachable_members.py tests/node/test_web_workload.py
""".split()
"""The directories and files whose tests only compute. Elsewhere, the decorator `simulated` and the
fixture `autojump_clock` identify a test in virtual time.
"""

REAL_EXCEPTIONS = ["tests/sim/analysis/test_report.py", "tests/sim/test_conformance.py"]
"""The files within `VIRTUAL_PATHS` that use a browser or real sockets."""


def pytest_addoption(parser):
    parser.addoption("--clock", choices=["virtual", "real"], help="run only the tests of this kind")


def is_wholly_virtual(path):
    """Return whether all tests in the file or directory `path` run in virtual time."""
    is_listed = any(contains(entry, path) for entry in VIRTUAL_PATHS)
    return is_listed and not any(contains(path, exception) for exception in REAL_EXCEPTIONS)


def clock_of(item):
    """Return "virtual" or "real" for the test `item`."""
    is_simulated = hasattr(item.function, "is_simulated") or "autojump_clock" in item.fixturenames
    is_virtual = is_simulated or is_wholly_virtual(item.nodeid.partition("::")[0])
    return "virtual" if is_virtual else "real"


def pytest_ignore_collect(collection_path, config):
    """Spare the many workers of `--clock real` the import of the simulations."""
    path = Path(os.path.relpath(collection_path, config.rootpath)).as_posix()
    # False would overrule the other plugins.
    return (config.option.clock == "real" and is_wholly_virtual(path)) or None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Apply `--clock` to the tests that the other options have selected."""
    if (clock := config.option.clock) is None:
        return
    config.hook.pytest_deselected(items=[item for item in items if clock_of(item) != clock])
    items[:] = [item for item in items if clock_of(item) == clock]
    if clock == "real":
        sort_long_files_first(items)


def sort_long_files_first(items):
    """Sort the files by their longest explicit timeout, and then by their number of tests.

    A long file that began last would leave the other workers idle.
    """
    sizes = Counter(item.path for item in items)
    timeouts = Counter()
    for item in items:
        if mark := item.get_closest_marker("timeout"):
            timeouts[item.path] = max(timeouts[item.path], mark.args[0])
    items.sort(key=lambda item: (-timeouts[item.path], -sizes[item.path]))


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_xdist_auto_num_workers(config):
    """Return the number of workers for `-n auto`."""
    cores = yield
    # With the variable, pytest-xdist has returned that number instead of the number of cores.
    if config.option.clock == "virtual" or os.environ.get("PYTEST_XDIST_AUTO_NUM_WORKERS"):
        return cores
    if config.option.markexpr.startswith("fast") or selection(config) is Selection.FAST:
        # The fast tier waits little, and each further worker would take seconds to start.
        return cores + 1
    # Many of the long tests keep several processes busy.
    return 2 * cores if config.option.markexpr.startswith("long") else 3 * cores
