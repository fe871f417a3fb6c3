"""The recovery that separates two faults (P1), and that ends every history."""

from contextlib import suppress
from functools import partial

import trio
from trio import current_time

from tests.deployments import garbage
from tests.deployments.allowances import MAX_FREEING_SECONDS, WAIT_TIMEOUT_SECONDS
from tests.deployments.clients import Clients
from tests.deployments.fleet import Process
from tests.deployments.timeline import Timeline


class Recovery:
    """Waits until the cluster is healthy, and checks all data."""

    def __init__(self, timeline: Timeline, clients: Clients) -> None:
        self._timeline, self._clients, self._fleet = timeline, clients, timeline.fleet
        self._wait_until = timeline.wait_until

    async def recover(self) -> None:
        """Stop the traffic, and check that every member has every acknowledged write."""
        timeline = self._timeline
        await self.wait_for_membership()
        await self._clients.drain()
        timeline.record_step("recovery")
        await self._wait_until(lambda: not timeline.has_fault_since(current_time()), "faults end")
        await self._remove_lost_members()
        await self.wait_for_replication()
        for process in self._fleet.running:
            await self._clients.check_all(process)

    async def wait_for_membership(self) -> None:
        running = self._fleet.running
        await self._wait_until(
            lambda: all(
                each.is_ready and _listed(each, "alive", "suspect") == {p.name for p in running}
                for each in running
            ),
            "the members list each other as alive",
        )

    async def wait_for_replication(self) -> None:
        running, began = self._fleet.running, current_time()
        for process in running:
            for write in self._clients.ledger.writes_of(process):
                write.acknowledge(len(running))
        synced_at = current_time()
        for process in running:
            await process.node.sync(acks="all", timeout=WAIT_TIMEOUT_SECONDS)
        await self._wait_until(
            lambda: not any(each.node.shards().lacking for each in running), "`lacking` is 0"
        )
        self._timeline.recovered_at = synced_at
        self._clients.shards.on_repaired(began)

    async def _remove_lost_members(self) -> None:
        """Run `force-leave` on the newest member, as the manual says for members that are lost."""
        running, lost = self._fleet.running, self._timeline.lost_names

        def list_failed() -> list[str]:
            return sorted({name for each in running for name in _listed(each, "failed") & lost})

        for name in list_failed():
            running[-1].node.force_leave(name, lose_shards=True)
        await self._wait_until(lambda: not list_failed(), "force-leave takes effect everywhere")
        lost.clear()

    async def declare_disks_gone(self) -> None:
        """Stop waiting for the destroyed disks, so that the members can collect garbage."""
        await self.wait_for_membership()
        for name in sorted(self._timeline.lost_disks):
            # The members may not be waiting for this name.
            with suppress(ValueError):
                self._fleet.running[0].node.force_leave(name, disk_gone=True)

    def find_expired_data(
        self, before: float, *, with_names: bool = True, with_shards: bool = True
    ) -> dict[Process, list[bytes]]:
        """Return the keys that expired before the time `before`, by the members that store them."""
        found = {}
        killed = [each for each in self._fleet.processes if each.is_killed]
        for process in [each for each in self._fleet.running if each.node]:
            keys = garbage.find_entries(process, before)
            if with_shards:
                keys += garbage.find_sharded_entries(process, before)
            if with_names:
                names = self._clients.leases.list_expired(process, before)
                keys += garbage.find_names(process, names, killed)
            if keys:
                found[process] = keys[:3]
        return found

    async def wait_until_freed(self) -> None:
        """Check that the members free all entries and names that have expired so far."""
        find = partial(self.find_expired_data, current_time())
        with trio.move_on_after(MAX_FREEING_SECONDS):
            await self._wait_until(lambda: not find(), "expired data is freed", 1)
        if found := find():
            self._timeline.fail(f"the members do not free expired data: {found}")

    async def check_agreement(self) -> None:
        nodes = [each.node for each in self._fleet.running]
        await self._wait_until(lambda: len({n.digest() for n in nodes}) == 1, "the digests agree")
        await self._wait_until(
            self._clients.promises.is_all_saved, "the disks match the memory", 0.5
        )
        await self._wait_until(self._clients.values.has_exact_rights, "all rights have one owner")
        for node in nodes:
            if count := node.statistics().dropped.get("malformed"):
                self._timeline.fail(f"{node.name} dropped {count} malformed messages")


def _listed(process: Process, *states: str) -> set[str]:
    members = process.node.members()
    return {each.name for each in members if each.state in states and not each.observer}
