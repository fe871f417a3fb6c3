"""A program without `async` needs the blocking backend."""

import pytest

from coterie.node.errors import leaf_exceptions
from coterie.sim import SimError
from coterie.sim.app import SimulatedCluster, run


@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_plain_program_gets_a_hint_about_the_backend(backend):
    def program(node):
        node.counter("c").increment()

    async def main():
        async with SimulatedCluster(nodes=1, program=program) as cluster:
            await cluster.until(lambda: False, timeout=5)

    with pytest.raises((SimError, ExceptionGroup)) as caught:
        run(main, backend=backend)
    [error] = leaf_exceptions(caught.value)
    assert isinstance(error, SimError)
    assert 'try: add `async`, or pass backend="blocking"' in str(error)
