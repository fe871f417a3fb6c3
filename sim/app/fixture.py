"""The value of the `simulated_cluster` fixture, which can be imported without pytest."""

from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any, Literal

from coterie.sim.app.cluster import SimulatedCluster
from coterie.sim.app.runner import DEFAULT_RUN_LIMIT_SECONDS, Outcome, run


class SimulatedClusters:
    """The type of the `simulated_cluster` fixture. Call it to run a scenario."""

    def __init__(self, seed: int) -> None:
        self.seed = seed

    def __call__(
        self,
        scenario: Callable[[SimulatedCluster[Any]], Awaitable[Any]],
        nodes: int = 3,
        *,
        limit: float | timedelta | None = None,
        keep: bool = False,
        backend: Literal["trio", "asyncio", "blocking"] = "trio",
        real_time_and_entropy: bool = False,
        **cluster: Any,
    ) -> Outcome[Any]:
        """Run `scenario(cluster)` in virtual time on a converged cluster.

        Args:
            scenario: An async function that receives the `SimulatedCluster`.
            nodes: The number of nodes.
            limit: Passed to `coterie.sim.app.run`.
            keep: Passed to `coterie.sim.app.run`.
            backend: "trio" or "asyncio" for `scenario` and `program`, or "blocking" for a trio
                `scenario` and a `program` that uses a `BlockingNode`.
            real_time_and_entropy: Passed to `coterie.sim.app.run`.
            **cluster: Further arguments of `SimulatedCluster`, such as `faults` or `program`.
        """
        # pytest omits this frame from a traceback.
        __tracebackhide__ = True

        async def main() -> Any:
            __tracebackhide__ = True
            async with SimulatedCluster(nodes, **cluster) as running:
                await running.converged(timeout=60.0)
                return await scenario(running)

        limit = DEFAULT_RUN_LIMIT_SECONDS if limit is None else limit
        return run(
            main,
            seed=self.seed,
            limit=limit,
            keep=keep,
            backend=backend,
            real_time_and_entropy=real_time_and_entropy,
        )
