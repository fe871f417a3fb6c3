"""Compares the replicated data with each live member, for `Node.verify`."""

from collections import Counter, deque

import trio

from coterie.node.context import POLL_SECONDS, NodeContext
from coterie.node.diagnosis.reachability import REACHABILITY_TOPIC
from coterie.node.errors import NodeBusy
from coterie.node.peer_clock import clock

MIN_PING_SECONDS = 0.01
MAX_PING_SECONDS = 2.0

MAX_MISSED_PINGS = 30
"""The limit per member. Without it, a broken link would block a call that has no timeout."""


async def verify_with_all(
    node: NodeContext, names: list[str], timeout: float
) -> dict[str, int | None]:
    """Run a range sync with each member in `names`. See `Node.verify`.

    Only one range sync can run at a time, and a sync with a crashed member takes seconds to fail.
    Dividing `timeout` among the members would therefore not protect the healthy ones. Instead, a
    member must first respond to a query, and otherwise goes to the back of the queue.
    """
    repaired: dict[str, int | None] = dict.fromkeys(names)
    pending = deque(names)
    missed_pings = Counter[str]()
    with trio.move_on_after(timeout) as scope:
        await trio.lowlevel.checkpoint()
        while pending:
            share = (scope.deadline - trio.current_time()) / len(pending)
            name = pending.popleft()
            if await _is_responsive(node, name, share):
                repaired[name] = await _range_sync_with(node, name)
            else:
                missed_pings[name] += 1
            can_retry = missed_pings[name] < MAX_MISSED_PINGS and _is_live(node, name)
            if repaired[name] is None and can_retry:
                pending.append(name)
    return repaired


def _is_live(node: NodeContext, name: str) -> bool:
    member = node.active_peer().member(name)
    return member is not None and member.state in ("alive", "suspect")


async def _is_responsive(node: NodeContext, name: str, timeout: float) -> bool:
    timeout = min(max(timeout, MIN_PING_SECONDS), MAX_PING_SECONDS)
    try:
        answers = await node.subscribers.query(REACHABILITY_TOPIC, None, timeout, where=[name])
    except NodeBusy:
        # The application has too many open queries, so the range sync has to find out.
        return True
    async for _ in answers:
        pass
    return not answers.silent


async def _range_sync_with(node: NodeContext, name: str) -> int | None:
    """Run one range sync with `name`. Return the entries repaired, or None if the sync fails."""
    peer = node.active_peer()
    while not node.apply(peer.start_range_sync, name, clock()):
        await trio.sleep(POLL_SECONDS)
        if not _is_live(node, name):
            return None
    merger = peer.store.range_merger
    completed_before = merger.completed_syncs
    repaired_before = merger.repaired
    # Another member finishes a sync that has lost its server, which says nothing about `name`.
    while node.active_peer().components.replication.range_sync_client.server == name:
        await node.driver.wait_for_datagrams(POLL_SECONDS)
    if merger.completed_syncs > completed_before:
        return merger.repaired - repaired_before
    # A sync fails at once while an update is in transit, so give the update time to arrive.
    await trio.sleep(POLL_SECONDS)
    return None
