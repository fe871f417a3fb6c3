"""The pytest plugin, which provides the `simulated_cluster` fixture.

Each scenario gets a trio run of its own, so the test is a plain function and needs no async plugin:

    def test_the_cart_survives_a_partition(simulated_cluster):
        async def scenario(cluster):
            cluster.partition({"n0"}, {"n1", "n2"})
            cluster["n0"].set("cart").add("milk")
            cluster.heal()
            await cluster.converged(timeout=60)
            assert "milk" in cluster["n2"].set("cart")

        simulated_cluster(scenario, nodes=3)

The default seed is 0. Override it per test with `@pytest.mark.sim_seed(7)`, or for all tests with
`--sim-seed 7`. With `--sim-seed 0:50`, each test runs with fifty seeds. A failing test reports its
seed.

Every pytest run loads this module wherever coterie is installed. It therefore imports coterie only
when a test uses the fixture, and supports pytest 7.2 and pluggy 1.0. It lives outside the `coterie`
package, so a project with its own `coterie` or `sim` module can still run its tests.
"""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable, Generator
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Literal

import pytest

if TYPE_CHECKING:
    from coterie.sim.app import Outcome, SimulatedCluster

FIXTURE = "simulated_cluster"
SEED_OF_TEST: pytest.StashKey[int] = pytest.StashKey()


class SimulatedClusters:
    """The value of the fixture. Call it to run a scenario."""

    def __init__(self, seed: int) -> None:
        self.seed = seed

    def __call__(
        self,
        scenario: Callable[[SimulatedCluster[Any]], Awaitable[Any]],
        nodes: int = 3,
        *,
        limit: float | None = None,
        keep: bool = False,
        backend: Literal["trio", "asyncio"] = "trio",
        **cluster: Any,
    ) -> Outcome[Any]:
        """Run `scenario(cluster)` in virtual time on a converged cluster.

        Args:
            scenario: An async function that receives the `SimulatedCluster`.
            nodes: The number of nodes.
            limit: Passed to `coterie.sim.app.run`.
            keep: Passed to `coterie.sim.app.run`.
            backend: The library that `scenario` and `program` use: "trio" or "asyncio".
            **cluster: Further arguments of `SimulatedCluster`, such as `faults` or `program`.
        """
        _check_name()
        from coterie.sim.app import SimulatedCluster, run
        from coterie.sim.app.runner import DEFAULT_RUN_LIMIT_SECONDS

        async def main() -> Any:
            async with SimulatedCluster(nodes, **cluster) as running:
                await running.converged(timeout=60.0)
                return await scenario(running)

        limit = DEFAULT_RUN_LIMIT_SECONDS if limit is None else limit
        return run(main, seed=self.seed, limit=limit, keep=keep, backend=backend)


@pytest.fixture
def simulated_cluster(request: pytest.FixtureRequest) -> SimulatedClusters:
    """Return a function that runs a scenario on a cluster of real nodes in virtual time."""
    mark = request.node.get_closest_marker("sim_seed")
    if mark is not None and (len(mark.args), mark.kwargs) != (1, {}):
        raise pytest.UsageError("the mark sim_seed takes one number: @pytest.mark.sim_seed(7)")
    seed = getattr(request, "param", mark.args[0] if mark else 0)
    request.node.stash[SEED_OF_TEST] = seed
    return SimulatedClusters(seed)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add `--sim-seed`."""
    parser.getgroup("coterie").addoption(
        "--sim-seed",
        metavar="N or A:B",
        help=f"run the tests that use {FIXTURE} with this seed, or with each of A to B-1",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Register the mark, and reject malformed seeds before any test runs."""
    _seeds(config)
    config.addinivalue_line("markers", f"sim_seed(seed): the seed of {FIXTURE} in this test")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run a test once for each seed of `--sim-seed`."""
    seeds = _seeds(metafunc.config) if FIXTURE in metafunc.fixturenames else ()
    if seeds:
        names = [f"seed={seed}" for seed in seeds]
        metafunc.parametrize(FIXTURE, seeds, indirect=True, ids=names)


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, None]:
    """Add the seed, and the command that reproduces the failure, to the report of a failed test."""
    report = (yield).get_result()
    seed = item.stash.get(SEED_OF_TEST, None)
    if seed is not None and report.failed:
        # The test id contains the seed only if the option was given.
        option = f"--sim-seed {seed} " if item.config.getoption("sim_seed") is not None else ""
        again = f"pytest {option}{shlex.quote(item.nodeid)}"
        report.sections.append((FIXTURE, f"seed {seed}; again: {again}"))


def _check_name() -> None:
    """Raise `UsageError` if a module of the project under test shadows `coterie`."""
    import coterie

    if not hasattr(coterie, "__path__") or find_spec("coterie.sim") is None:
        raise pytest.UsageError(
            f"{FIXTURE} needs coterie.sim, which {coterie.__file__} does not have; try: another"
            " name for that file, or if it is not yours, reinstall coterie"
        )


def _seeds(config: pytest.Config) -> range:
    """Return the seeds of `--sim-seed`, or an empty range if the option is not given."""
    text: str | None = config.getoption("sim_seed", None)
    if text is None:
        return range(0)
    first, colon, end = text.partition(":")
    try:
        seeds = range(int(first), int(end) if colon else int(first) + 1)
    except ValueError:
        seeds = range(0)
    if not seeds:
        raise pytest.UsageError(f"--sim-seed is a number or a range like 0:50, not {text!r}")
    return seeds
