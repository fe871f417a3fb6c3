"""A change of the keyring succeeds only once the disks of all members have it."""

from contextlib import asynccontextmanager

import pytest
import trio

from coterie.node import DiskError, Node, SyncTimeout
from coterie.node.configuration.key_derivation import new_secret
from coterie.node.internal_api import runtime_of
from coterie.node.operations import keyring
from tests.node.trio_nodes import config
from tests.waiting import eventually

CHANGES = {
    "add": lambda node, _, **options: node.keys.add(new_secret(), **options),
    "remove": lambda node, spare, **options: node.keys.remove(spare, force=True, **options),
    "expel": lambda node, _, **options: node.expel("b", secret=new_secret(), force=True, **options),
}


@asynccontextmanager
async def member(path, before_commit):
    """Yield a member and a spare secret's id. Commits of later keyrings await `before_commit`."""
    secret = new_secret()
    async with Node(config("a", secret=secret, data_dir=path)) as node:
        spare = await node.keys.add(new_secret())
        async with Node(config("b", secret=secret, join=[str(node.address)])):
            await eventually(lambda: len(node.members(state="alive")) == 2)
        await eventually(lambda: len(node.members(state="alive")) == 1)
        runtime = runtime_of(node)
        keys = runtime.active_peer().components.keys
        version = keys.ring.version
        write = runtime.disk.write

        async def write_later(records):
            if keys.ring.version > version:
                await before_commit()
            await write(records)

        runtime.disk.write = write_later
        yield node, spare


@pytest.mark.parametrize("change", CHANGES)
async def test_change_times_out_while_its_commit_stalls(tmp_path, monkeypatch, change):
    monkeypatch.setattr(keyring, "MIN_COMMIT_TIMEOUT_SECONDS", 0.01)
    resumed = trio.Event()
    async with member(tmp_path, resumed.wait) as (node, spare):
        try:
            with pytest.raises(SyncTimeout) as caught:
                await CHANGES[change](node, spare, timeout=0)
        finally:
            resumed.set()
    assert (caught.value.reached, caught.value.wanted) == (0, 1)


@pytest.mark.parametrize("change", CHANGES)
async def test_change_is_on_disk_when_it_returns(tmp_path, monkeypatch, change):
    monkeypatch.setattr(keyring, "MIN_COMMIT_TIMEOUT_SECONDS", 30)
    async with member(tmp_path, trio.lowlevel.checkpoint) as (node, spare):
        await CHANGES[change](node, spare, timeout=0)
        ring = runtime_of(node).active_peer().components.keys.ring.encode()
        assert ring in (tmp_path / "state.db-wal").read_bytes()


async def test_expulsion_does_not_succeed_if_its_commit_fails(tmp_path):
    async def fail():
        raise DiskError("the state cannot be saved")

    results = []

    async def expel():
        async with member(tmp_path, fail) as (node, spare):
            with trio.CancelScope(shield=True):
                results.append(await CHANGES["expel"](node, spare))

    with pytest.raises(DiskError):
        await expel()
    assert not results


@pytest.mark.parametrize("change", CHANGES)
async def test_change_waits_for_the_commit_of_another_member(tmp_path, change):
    secret = new_secret()
    is_committing, resumed = trio.Event(), trio.Event()
    async with Node(config("a", secret=secret)) as node:
        settings = {"secret": secret, "join": [str(node.address)]}
        async with Node(config("c", **settings, data_dir=tmp_path)) as other:
            async with Node(config("b", **settings)):
                await eventually(lambda: len(node.members(state="alive")) == 3)
                spare = await node.keys.add(new_secret())
            await eventually(lambda: len(node.members(state="alive")) == 2)
            runtime = runtime_of(other)
            keys = runtime.active_peer().components.keys
            version, write = keys.ring.version, runtime.disk.write

            async def write_later(records):
                if keys.ring.version > version:
                    is_committing.set()
                    await resumed.wait()
                await write(records)

            runtime.disk.write = write_later
            try:
                with pytest.raises(SyncTimeout) as caught:
                    await CHANGES[change](node, spare, timeout=2)
            finally:
                resumed.set()
    assert is_committing.is_set()
    assert caught.value.missing == ("c",)
