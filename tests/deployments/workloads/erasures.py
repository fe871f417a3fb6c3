"""Personal data that one member writes, and that another member erases, often a moment later."""

import math
from typing import NamedTuple

import trio
from trio import current_time

from coterie.node import CopiesUnreachable
from tests.deployments.fleet import Process
from tests.deployments.workloads.base import Workload


class Secret(NamedTuple):
    """The arguments of `erase`, and a text that occurs only in the erased data."""

    name: str
    key: str | None
    text: str
    kind: str
    """The type of the value: "map", "set" or "sharded"."""


class Erasures(Workload):
    """Erases map keys, set elements, whole names and sharded entries."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._written: list[Secret] = []
        self._next_write = trio.Event()
        self._erased: list[Secret] = []

    async def request(self, process: Process) -> None:
        """Write a secret."""
        text, began = self._unique("secret"), current_time()
        if not process.is_ready or self._timeline.is_stranded(process, began):
            return
        kind = self._random.choice(["map", "set", "name"] + ["sharded"] * self._setup.uses_shards)
        secret = Secret(f"personal {kind}", text, text, kind)
        if kind == "name":
            secret = Secret(self._unique("customer"), None, text, "set")
        try:
            await process.call_async(_write, secret, self._timeout)
        except CopiesUnreachable as error:
            self._timeline.on_failed_call(process, began, error)
        else:
            self._written.append(secret)
            self._next_write.set()
            self._next_write = trio.Event()

    async def erase_latest(self, process: Process) -> None:
        """Erase the next secret as soon as another member has written it, or else the latest."""
        with trio.move_on_after(self._random.choice([0, 1, 1])):
            await self._next_write.wait()
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._written and not self._timeline.is_stranded(process, current_time()):
            await self._erase(process, self._written.pop())

    async def erase_oldest(self, process: Process) -> None:
        """Erase the oldest secret in a healthy cluster."""
        await self.request(process)
        await self.erase_completely(process, self._written.pop(0))

    async def erase_completely(self, process: Process, secret: Secret) -> None:
        """Erase `secret`, and declare the lost disks gone if necessary."""
        if waiting := await self._erase(process, secret):
            for name in waiting:
                process.node.force_leave(name, disk_gone=True)
            if waiting := await self._erase(process, secret, are_disks_gone=True):
                self._fail(f"the erasure of {secret} at {process} still waits for {waiting}")

    async def _erase(self, process: Process, secret: Secret, *, are_disks_gone=False) -> tuple:
        """Erase `secret`, and return the names of the members that have not confirmed."""
        timeline, fleet, began = self._timeline, self._timeline.fleet, current_time()
        call = f"the erasure of {secret} of {began:.3f} at {process}"
        timeline.log(f"erase {secret} at {process}")
        try:
            erasure = await process.node.erase(secret.name, secret.key or ...)
        except CopiesUnreachable as error:
            timeline.on_failed_call(process, began, error)
            return ()
        await trio.lowlevel.checkpoint_if_cancelled()
        timeline.log(f"{call} returns {erasure}")
        if erasure.complete:
            timeline.counts["complete erasures"] += 1
            # An old copy may have replaced a directory after its member had confirmed (A8).
            replaced = {name: at for name, at in timeline.old_copies.items() if at >= began}
            inspected = [
                each
                for each in (fleet.alive if are_disks_gone else fleet.processes)
                if each.spawned_at < replaced.get(each.name, math.inf)
            ]
            self._promises.check_erased(f"{call} is complete", secret.text, inspected)
            self._erased.append(secret)
        elif not timeline.has_fault_since(began):
            healthy = {each.name for each in timeline.ready_since(began)} - timeline.lost_disks
            if healthy.issuperset(erasure.waiting):
                self._fail(f"{call} waits for the healthy members {erasure.waiting}")
        return erasure.waiting

    async def check_all(self, process: Process) -> None:
        for secret in self._erased:
            if await process.call_async(_exists, secret, self._timeout):
                self._fail(f"{process} reads {secret}, whose erasure was complete")


async def _write(node, secret: Secret, timeout: float) -> None:
    if secret.kind == "sharded":
        await node.sharded(secret.name).put(secret.key, secret.text, timeout=timeout)
    elif secret.kind == "map":
        node.map(secret.name)[secret.key] = secret.text
    else:
        node.set(secret.name).add(secret.text)


async def _exists(node, secret: Secret, timeout: float) -> bool:
    if secret.kind == "sharded":
        return bool(await node.sharded(secret.name).get(secret.key, timeout=timeout))
    if secret.kind == "map":
        return secret.key in node.map(secret.name)
    return secret.text in node.set(secret.name)
