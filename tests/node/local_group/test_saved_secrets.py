"""The generated secret of a local group in its data directory."""

import errno
import fcntl
import os
import stat
from contextlib import ExitStack

import pytest

from coterie.gossip.restore.options import RestoreOptions
from coterie.node import Config, Node, StartError, internal_api
from coterie.node.configuration.key_derivation import cluster_key, new_secret
from coterie.node.local_group import group, slots
from coterie.node.local_group.saved_secrets import FILE_BYTES, SECRETS_FILE, SavedSecrets
from coterie.node.local_group.slots import LockDirectory, Secret
from coterie.node.storage import file_owners
from tests.node import trio_nodes
from tests.node.workers import clean_up
from tests.waiting import eventually

OLD_KEY, NEW_KEY = new_secret(), new_secret()


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr(group, "CHECK_INTERVAL_SECONDS", 0.05)


async def boot(application, data_dir, **settings):
    """Run a node with empty runtime directories, as after a reboot, and return its secret."""
    clean_up(application)
    async with Node(Config.local(application, data_dir=data_dir, **settings)) as node:
        return node.config.secret


def has_plaintext(directory, secret):
    return any(secret in path.read_bytes() for path in directory.rglob("*") if path.is_file())


def uses(node, secret):
    return internal_api.peer(node).components.keys.ring.secrets == (
        cluster_key(secret, node.config.cluster),
    )


async def count_skipped(node, path):
    with path.open("rb") as file:
        return (await internal_api.restore(node, file, RestoreOptions())).left_out


async def test_generated_secret_survives_a_reboot(application, tmp_path):
    secret = await boot(application, tmp_path)
    assert await boot(application, tmp_path) == secret
    assert stat.S_IMODE((tmp_path / SECRETS_FILE).stat().st_mode) == 0o600
    assert await boot(application, tmp_path / "other") != secret


async def test_configured_secret_is_never_saved(application, tmp_path):
    await boot(application, tmp_path, secret=NEW_KEY)
    assert not (tmp_path / SECRETS_FILE).exists()


@pytest.mark.parametrize("settings", [{}, {"secret": new_secret()}])
async def test_saved_secret_follows_the_disk_key(application, tmp_path, settings):
    secret = await boot(application, tmp_path)
    assert has_plaintext(tmp_path, secret)
    with (tmp_path / SECRETS_FILE).open("rb") as original:
        await boot(application, tmp_path, disk_key=OLD_KEY, **settings)
        assert secret not in original.read(), "the plaintext must be overwritten, not unlinked"
    await boot(application, tmp_path, disk_key=f"{NEW_KEY}\n{OLD_KEY}", **settings)
    for wrong in OLD_KEY, None:
        with pytest.raises(StartError, match="it is encrypted"):
            await boot(application, tmp_path, disk_key=wrong)
    assert await boot(application, tmp_path, disk_key=NEW_KEY) == secret
    assert not has_plaintext(tmp_path, secret)


async def test_running_process_does_not_undo_the_encryption(tmp_path):
    secret = Secret(1, new_secret().encode())
    running, starting = SavedSecrets(tmp_path, ()), SavedSecrets(tmp_path, [NEW_KEY.encode()])
    for saved in running, starting:
        async with saved.update(is_starting=True):
            saved.add(secret)
    assert running.needs_update
    async with running.update(is_starting=False):
        running.add(secret)
    assert not running.needs_update
    assert not has_plaintext(tmp_path, secret.text)


async def test_file_keeps_the_oldest_and_the_newest_secrets_in_one_sector(tmp_path):
    secrets = [Secret(created_ns, new_secret().encode()) for created_ns in range(20)]
    for added in secrets, ():
        saved = SavedSecrets(tmp_path, [NEW_KEY.encode()])
        async with saved.update(is_starting=True):
            saved.add(*added)
        assert saved.secrets == [secrets[0], *secrets[-7:]]
    assert saved.path.stat().st_size == FILE_BYTES


@pytest.mark.parametrize(
    "content",
    [b"", b"\0\0\0\0\0\5short", b"\xff" * FILE_BYTES, bytes(FILE_BYTES), b"x" * 600],
    ids=["empty", "short", "same size", "zeros", "long"],
)
async def test_secret_is_saved_beside_a_file_of_the_user(application, tmp_path, content):
    file = tmp_path / SECRETS_FILE
    file.write_bytes(content)
    secret = await boot(application, tmp_path)
    await boot(application, tmp_path, secret=OLD_KEY, disk_key=NEW_KEY)
    assert not has_plaintext(tmp_path, secret)
    assert file.read_bytes() == content
    file.unlink()
    assert await boot(application, tmp_path, disk_key=NEW_KEY) == secret


@pytest.mark.parametrize("create", [os.mkdir, os.mkfifo, lambda path: path.symlink_to("absent")])
async def test_secret_is_saved_beside_a_special_file(application, tmp_path, create):
    create(tmp_path / SECRETS_FILE)
    assert await boot(application, tmp_path) == await boot(application, tmp_path)
    assert not (tmp_path / SECRETS_FILE).is_file()


@pytest.mark.parametrize("obstacle", ["full disk", "paused process"])
async def test_secret_is_saved_when_an_obstacle_ends(
    application, tmp_path, monkeypatch, caplog, obstacle
):
    write = LockDirectory.write

    def fail(self, name, content):
        if name.endswith(SECRETS_FILE):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write(self, name, content)

    with ExitStack() as stack:
        if obstacle == "full disk":
            stack.enter_context(monkeypatch.context()).setattr(LockDirectory, "write", fail)
        else:
            fcntl.flock(stack.enter_context((tmp_path / SECRETS_FILE).open("ab")), fcntl.LOCK_EX)
        async with Node(Config.local(application, data_dir=tmp_path)) as node:
            await eventually(lambda: "cannot save the generated secret" in caplog.text)
            stack.close()
            await eventually(lambda: has_plaintext(tmp_path, node.config.secret))
    assert caplog.text.count("cannot save the generated secret") == 1


@pytest.mark.parametrize("order", [("old", "new"), ("new", "old")])
async def test_group_with_two_data_directories_keeps_the_backups_of_both(
    application, tmp_path, order
):
    configs = {name: Config.local(application, data_dir=tmp_path / name) for name in ("old", "new")}
    secrets = {}
    for name, config in configs.items():
        clean_up(application)
        async with Node(config) as node:
            secrets[name] = node.config.secret
            node.map("cachelib")[name] = b"pickled"
            await node.backup(tmp_path / f"{name}.backup")
    clean_up(application)
    async with Node(configs[order[0]]) as first, Node(configs[order[1]]) as second:
        assert second.config.secret == first.config.secret, "the join must not wait for a switch"
        nodes = dict(zip(order, (first, second), strict=True))
        await eventually(lambda: all(uses(node, secrets["old"]) for node in nodes.values()))
        await eventually(lambda: all(trio_nodes.states(n) == ["alive"] * 2 for n in nodes.values()))
        for name in order:
            assert await count_skipped(nodes["new"], tmp_path / f"{name}.backup") == 0
    assert await boot(application, tmp_path / "new") == secrets["old"]
    async with Node(configs["new"]) as node:
        assert await count_skipped(node, tmp_path / "new.backup") == 0


async def test_containers_that_share_only_the_data_directory_agree_on_the_secret(
    application, tmp_path, monkeypatch
):
    # Each `Slots` object stands for a container with a runtime directory of its own.
    names = iter("ab")
    monkeypatch.setattr(group, "Slots", lambda _: slots.Slots(next(names)))
    monkeypatch.setattr(slots, "group_directories", lambda name: [tmp_path / "run" / name])
    a, b = (Config.local(application, name=name, data_dir=tmp_path / "data") for name in "ab")
    async with Node(a) as first:
        # The second container has an older secret, to which the first must switch.
        older = Secret(1, new_secret().encode())
        (tmp_path / "run" / "b").mkdir()
        LockDirectory(tmp_path / "run" / "b").store_secret(older)
        async with Node(b) as second:
            await eventually(lambda: uses(first, older.text) and uses(second, older.text))


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
async def test_root_gives_the_file_to_the_owner_of_the_directory(application, tmp_path):
    os.chown(tmp_path, 4321, 4321)
    await boot(application, tmp_path)
    assert (tmp_path / SECRETS_FILE).stat().st_uid == 4321


async def test_parents_of_a_new_data_directory_are_synced(application, tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(file_owners, "sync_directory", synced.append)
    await boot(application, tmp_path / "var" / "shop")
    assert synced == [tmp_path, tmp_path / "var", tmp_path / "var" / "shop"]
