"""Waits until the live members have particular local writes, such as a saved session.

`Node.sync` waits until they have everything that this member has seen, which for a starting member
means its whole download. A starting member cannot be skipped either, because it serves the entries
that it has, and one of them may be the previous version of the session. It is therefore sent the
writes ahead of its download, and acknowledges only those.
"""

from __future__ import annotations

import trio

from coterie.crdt import CausalContext
from coterie.crdt.context import Dot
from coterie.gossip import Peer
from coterie.node.runtime import POLL_SECONDS, Runtime


def latest_local_dot(peer: Peer) -> Dot:
    """Return the dot of the latest local write. Its counter is 0 if there has been no write."""
    replica = peer.store.replica
    return replica, peer.store.context.last(replica)


async def wait_for_acks(runtime: Runtime, after: Dot, timeout: float) -> None:
    """Wait until the disk and all alive members have the local writes that follow the dot `after`.

    The call returns without an error after `timeout` seconds. It stops waiting for a member as soon
    as the member is suspected.

    Raises:
        NodeClosed: The node has left.
    """
    peer, (replica, previous) = runtime.active_peer(), after
    last = peer.store.context.last(replica)
    if last <= previous:
        return
    dots = CausalContext([(replica, previous + 1, last)])

    def list_pending() -> list[str]:
        acked = {peer.name, *runtime.active_peer().held_by(dots)}
        return [m.name for m in peer.members() if m.state == "alive" and m.name not in acked]

    with trio.move_on_after(timeout):
        await runtime.flush_writes()
        if runtime.disk is not None:
            await runtime.disk.flush()
        resent: set[str] = set()
        is_first_round = True
        while pending := list_pending():
            # The push has skipped the congested members. Later, it may also have been lost.
            names = [name for name in pending if name not in resent]
            resent.update(
                runtime.apply(
                    peer.resend, dots, names, runtime.now(), only_congested=is_first_round
                )
            )
            runtime.apply(peer.solicit, runtime.now())
            is_first_round = False
            with trio.move_on_after(POLL_SECONDS):
                while list_pending():
                    await runtime.driver.wait_for_datagrams(POLL_SECONDS)
