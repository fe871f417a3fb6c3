"""Tests for the explanation of the assertions that pytest has rewritten."""

import pytest

from tests.sim.suites import WITHOUT_SLOW_PLUGINS, suite

ASSERTIONS = """
import pytest
from coterie.sim.app import SimulatedCluster, run

@pytest.mark.parametrize("prefix", ["order", ""])
def test_{number}(prefix):
    def key(number):
        return f"{{prefix}}{{number:02}}"

    async def main():
        async with SimulatedCluster(2) as cluster:
            await cluster.converged()
            expected = {{key(n): {{"item": "tea"}} for n in range(13)}}
            confirmed = set(expected)
            for each in confirmed - {{key(9)}}:
                cluster["n0"].map("orders")[each] = expected[each]
            await cluster.converged()
            cluster["n1"].map("orders")[key(9)] = expected[key(9)]
            cluster.crash("n1")
            m = cluster["n0"].map("orders")
            missing = confirmed - set(m)
            assert {check}

    with pytest.raises(AssertionError) as caught:
        run(main)
    lines = caught.value.__notes__[-1].splitlines()
    assert any(f"orders[{{key(9)!r}}]" in line and "DESTROYED" in line for line in lines)
"""
CHECKS = [
    "confirmed <= set(m)",
    "set(m) == confirmed",
    "m.value == expected",
    "dict(m) == expected",
    "list(m) == list(expected)",
    "sorted(m) == sorted(confirmed)",
    "tuple(sorted(m)) == tuple(sorted(confirmed))",
    "confirmed.issubset(m)",
    "confirmed.issubset(set(m))",
    "all(each in m for each in confirmed)",
    "not missing",
    "missing == set()",
    "key(9) in list(m)",
    "len(m) == len(confirmed)",
    "len(missing) == 0",
    "confirmed <= set(m), f'found only {sorted(m)}'",
]


@pytest.mark.slow
@pytest.mark.parametrize(("level", "ci"), [(0, ""), (2, ""), (0, "true")])
def test_comparison_of_collections_shows_the_destroyed_write(tmp_path, monkeypatch, level, ci):
    monkeypatch.setenv("CI", ci)
    if not ci:
        monkeypatch.delenv("CI")
    tests = [ASSERTIONS.format(number=n, check=check) for n, check in enumerate(CHECKS)]
    options = "--tb=no", f"--verbosity={level}"
    result = suite(tmp_path, "".join(tests), *WITHOUT_SLOW_PLUGINS, *options)
    assert result.returncode == 0, result.stdout
