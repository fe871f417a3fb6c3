"""A file that is there as a whole or not at all."""

from __future__ import annotations

import os
import stat
from contextlib import suppress

from coterie.node.errors import NodeError

ACCESS_LIST = "system.posix_acl_access"


class WholeFile:
    """A file that gets its name when it is complete. Before, it is beside its place, and readable
    for this user alone.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """`OSError` when it cannot be made."""
        self._path = os.path.realpath(path)
        if os.path.exists(self._path) and not os.path.isfile(self._path):
            what = f"{os.fspath(path)!r} is no file that could be replaced"
            raise NodeError(what, remedy="the name of a new one")
        self._beside = f"{self._path}.{os.getpid()}-{os.urandom(4).hex()}.part"
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        try:
            self._file = os.fdopen(os.open(self._beside, flags, 0o600), "wb")
        except OSError as error:
            error.filename = os.fspath(path)
            raise

    def write(self, data: bytes) -> None:
        """Write the next part."""
        self._file.write(data)

    def resemble(self, former: os.stat_result | None, mode: int) -> None:
        """Give it this mode, and the owner and the access list of a `former` file in its place;
        `OSError` when this user may not.
        """
        own = self._file.fileno()
        new = os.fstat(own)
        if former and (new.st_uid, new.st_gid) != (former.st_uid, former.st_gid):
            os.fchown(own, former.st_uid, former.st_gid)
        os.fchmod(own, stat.S_IMODE(mode))
        with suppress(OSError, AttributeError):  # there is none, or this is no Linux
            os.setxattr(own, ACCESS_LIST, os.getxattr(self._path, ACCESS_LIST))

    def finish(self) -> None:
        """Give the file its name, when it is on the disk."""
        self._file.flush()
        os.fsync(self._file.fileno())
        self._file.close()
        os.replace(self._beside, self._path)
        directory = os.open(os.path.dirname(self._path), os.O_RDONLY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)

    def discard(self) -> None:
        """Remove what was written, if the file has no name yet."""
        with suppress(OSError):  # the disk is full, and the last part is written once more
            self._file.close()
        with suppress(FileNotFoundError):
            os.unlink(self._beside)
