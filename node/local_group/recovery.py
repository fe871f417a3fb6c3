"""Runs temporary members on the orphans that `OrphanScan` finds.

A temporary member joins through this node's peer, announces its shard replicas to the cluster,
passes its data on, and stops. Until the announcements are made, `placement.is_recovering` keeps
this node from treating the shards of absent members as unreachable.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from coterie.gossip import Peer
from coterie.node.configuration.config import Config, HostName
from coterie.node.local_group.orphan_scan import Orphan, OrphanScan
from coterie.node.local_group.shared_data_dir import SharedDataDir
from coterie.node.network.addresses import format_addresses

POLL_SECONDS = 0.05

HandOff = Callable[[Config, Callable[[], None]], Awaitable[None]]
"""Runs a member with the given settings until other members have its data. It calls its second
argument once the member has announced its shard replicas.
"""


@trio.lowlevel.enable_ki_protection
async def recover_orphans(
    shared_dir: SharedDataDir, peer: Peer, get_config: Callable[[], Config], hand_off: HandOff
) -> None:
    """Recover the data that exists only in orphaned subdirectories, until cancelled.

    `get_config` returns the effective settings of the node that runs `peer`.
    """

    async def run(orphan: Orphan, on_announced: Callable[[], None]) -> None:
        config = get_config()
        # In a local group, a running process with another number may have taken over the name.
        former_name = orphan.former_name if config.application is None else ""
        member = Config(
            name=former_name or HostName.own().numbered(orphan.number),
            bind=format_addresses(config.bind_addresses, port=0),
            join=[str(peer.address)],
            secret=config.secret,
            cluster=config.cluster,
            data_dir=shared_dir.path(orphan.number),
            disk_key=config.disk_key,
            profile=config.profile,
            copies=config.copies,
            # A weight of 0 makes the member hand off all of its shards.
            shard_weight=0,
            ready_timeout=0,
        )
        await hand_off(member, on_announced)

    def on_announced() -> None:
        peer.rebalancer.placement.is_recovering = False

    # A temporary member becomes ready on its own, and would end the node's wait for other members.
    while peer.lacks_initial_data:  # noqa: ASYNC110
        await trio.sleep(POLL_SECONDS)
    await OrphanScan(shared_dir, peer.context, run, on_announced).run()
