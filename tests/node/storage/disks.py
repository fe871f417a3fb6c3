"""Runs a `Disk` without a node."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from coterie.node.errors import unwrap_single_exception
from coterie.node.storage.disk import Disk


@asynccontextmanager
async def running(path: Path) -> AsyncIterator[Disk]:
    disk = Disk(path)
    try:
        with unwrap_single_exception():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(disk.run)
                yield disk
                nursery.cancel_scope.cancel()
    finally:
        disk.close()


def recovered(path: Path) -> dict[bytes, bytes]:
    disk = Disk(path)
    disk.close()
    return disk.recovered
