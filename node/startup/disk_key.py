"""Makes a new disk key durable before anything is encrypted with it.

A power failure could otherwise lose the key's file, but keep the records that the key encrypts.
"""

from pathlib import Path

from coterie.node import platform
from coterie.node.configuration.config import Config, resolve_data_dir
from coterie.node.configuration.secrets import FileSecret, file_version
from coterie.node.errors import StartError
from coterie.node.local_group.shared_data_dir import SharedDataDir
from coterie.node.storage.files import is_encrypted_with
from coterie.node.storage.flush_errors import ignore_impossible_flush
from coterie.node.storage.remedies import REMEDY_DISK_SPACE


def sync_new_disk_key(config: Config) -> None:
    """Flush the key's file, unless a database in the data directory already uses its first key.

    Later starts must not flush the file, because its disk may be busy or may hang.
    """
    key = config.disk_key
    if config.data_dir is None or not isinstance(key, FileSecret) or key.is_durable:
        return
    data_dir = resolve_data_dir(config.data_dir)
    directories = data_dir, *SharedDataDir(data_dir).other_paths()
    is_in_use = any(is_encrypted_with(each, config.disk_secrets[:1]) for each in directories)
    if not is_in_use and key.path is not None and file_version(key.path) is not None:
        _sync_file_and_name(key.path)
    key.is_durable = True


def _sync_file_and_name(path: Path) -> None:
    try:
        with ignore_impossible_flush():
            platform.sync_path(path)
        # A symbolic link can be as new as its target.
        for directory in {path.parent, Path(platform.real_path(path)).parent}:
            with ignore_impossible_flush():
                platform.sync_directory(directory)
    except OSError as error:
        problem = f"the disk key in {str(path)!r} cannot be saved"
        raise StartError(problem, why=str(error), remedy=REMEDY_DISK_SPACE, cause="disk") from None
