"""Name conflicts between real nodes."""

import pytest
import trio

from coterie.node import NameConflict, Node
from tests.node.trio_nodes import config
from tests.waiting import eventually


@pytest.mark.slow
async def test_nodes_with_the_same_name_report_the_conflict_and_keep_running() -> None:
    async with Node(config("other")) as other, Node(config("a", join=[str(other.address)])) as a:
        await eventually(lambda: len(other.members()) == 2)
        a_events = a.events()
        async with Node(config("a", join=[str(other.address)])) as twin:
            for node, events, rival in ((a, a_events, twin), (twin, twin.events(), a)):
                with trio.fail_after(5):
                    while not isinstance(conflict := await anext(aiter(events)), NameConflict):
                        pass
                assert (conflict.member.address, conflict.rival) == (node.address, rival.address)
            assert [m.address for m in other.members() if m.name == "a"] == [a.address]
