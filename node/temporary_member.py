"""What the temporary member on an orphan does before it stops. See `local_group/orphan_scan.py`."""

from collections.abc import Awaitable, Callable

import trio

from coterie.gossip import Peer
from coterie.node.context import POLL_SECONDS, NodeContext

STEP_TIMEOUT_SECONDS = 60.0
"""How long the member waits to catch up, to hand off its rights, and to replicate its data."""


async def hand_off_orphan(
    member: NodeContext,
    parent: Peer,
    sync: Callable[..., Awaitable[object]],
    on_announced: Callable[[], None],
) -> None:
    """Pass the orphan's bounded-counter rights, data and shards to the other members.

    Args:
        member: The running temporary member.
        parent: The peer of the process that has found the orphan.
        sync: The `Node.sync` of the temporary member.
        on_announced: Is called once the other members know which shards the orphan has.
    """
    peer = member.started_peer()
    rights = peer.components.rights
    await _wait_until(member, lambda: peer.has_caught_up and not peer.is_recovering_rights)
    # Leaving would also hand off the rights, but has a shorter timeout.
    rights.loans.shared_dir_id = parent.components.rights.loans.shared_dir_id
    member.apply(peer.hand_off_rights, member.now())
    await _wait_until(member, lambda: not rights.is_busy)
    await sync(acks=2, timeout=STEP_TIMEOUT_SECONDS)
    on_announced()
    await member.shard_calls.hand_off_shards()


async def _wait_until(member: NodeContext, is_done: Callable[[], bool]) -> None:
    with trio.move_on_after(STEP_TIMEOUT_SECONDS):
        while not is_done():
            await member.driver.wait_for_datagrams(POLL_SECONDS)
