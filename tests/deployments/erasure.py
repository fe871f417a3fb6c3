"""The erasure that ends every history, while the clients keep writing other data."""

from __future__ import annotations

from random import Random

from tests.deployments.clients import ViolationError
from tests.deployments.fleet import Fleet
from tests.deployments.operations import WAIT_TIMEOUT_SECONDS
from tests.deployments.setups import Setup

NAME, KEY, VALUE = "customers", "ann@example.org", "17 Main Street"


async def write_personal_data(setup: Setup, fleet: Fleet) -> None:
    """Write the entry that is erased at the end, to a plain map and to a sharded map."""
    node = fleet.running[0].node
    node.map(NAME)[KEY] = VALUE
    if setup.uses_shards:
        await node.sharded(NAME).put(KEY, VALUE, timeout=WAIT_TIMEOUT_SECONDS)
    await node.sync(acks="all", timeout=WAIT_TIMEOUT_SECONDS)


async def erase_personal_data(setup: Setup, fleet: Fleet, random: Random) -> None:
    """Erase the entry. Only lost members may delay this, and only until they are declared."""
    node = random.choice(fleet.running).node
    erasure = await node.erase(NAME, KEY)
    if healthy := {*erasure.waiting} - fleet.lost_names():
        raise ViolationError(f"the erasure waits for the healthy members {sorted(healthy)}")
    _check_disks(fleet, VALUE)
    if not erasure.complete:
        for name in erasure.waiting:
            node.force_leave(name, disk_gone=True)
        erasure = await random.choice(fleet.running).node.erase(NAME, KEY)
    if not erasure.complete:
        raise ViolationError(f"the erasure still waits for {erasure.waiting}")
    _check_disks(fleet, KEY)
    for process in fleet.running:
        is_in_shard = setup.uses_shards and await process.node.sharded(NAME).get(KEY)
        if is_in_shard or KEY in process.node.map(NAME):
            raise ViolationError(f"{process.name} still reads the erased entry")


def _check_disks(fleet: Fleet, text: str) -> None:
    for process in fleet.running:
        for records in process.slot.files.values():
            if any(text.encode() in key + value for key, value in records.items()):
                raise ViolationError(f"{text!r} is still on the disk of {process.name}")
