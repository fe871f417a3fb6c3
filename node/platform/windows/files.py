"""Opening, replacing, deleting and flushing files on Windows.

A program can open a file without sharing it, and no other program can then open the file
("Creating and opening files" in Microsoft's documentation). An open file cannot be deleted either
("Closing and Deleting Files"). Virus scanners and indexers briefly hold files in this way, so the
functions of this module retry for two seconds.
"""

import ctypes
import errno
import msvcrt
import os
import re
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from ctypes import c_void_p
from functools import cache
from pathlib import Path
from urllib.parse import unquote

from coterie.node.platform.windows.api import check, kernel32, security_attributes

assert sys.platform == "win32"


SHARED_DIRS: tuple[str, ...] = ()
"""The user's profile is always available, so a local group needs no other directory."""

APPLICATION_PREFIX = "app-"
"""Without a prefix, the application `aux` or `con` would have the name of a device."""

NO_FOLLOW = 0
"""No runtime directory is in a shared location, where another user could plant a link."""

OPEN_FILES_REMEDY = "close other files in this process, then restart"
RUNTIME_DIRECTORY_REMEDY = "give this user write access to that directory, or delete the directory"

_MAX_PATH = 260
"""Includes the final null character. See "Maximum Path Length Limitation"."""

_CSIDL_LOCAL_APPDATA = 28

_GENERIC_READ = 0x8000_0000
_GENERIC_WRITE = 0x4000_0000
_FILE_SHARE_READ_AND_WRITE = 3
_INVALID_HANDLE = c_void_p(-1).value

_CREATE_NEW = 1
_CREATE_ALWAYS = 2
_OPEN_EXISTING = 3
_OPEN_ALWAYS = 4
_TRUNCATE_EXISTING = 5

_ERROR_ACCESS_DENIED = 5
_ERROR_SHARING_VIOLATION = 32

_ACCESS_RIGHTS = {
    os.O_RDONLY: _GENERIC_READ,
    os.O_WRONLY: _GENERIC_WRITE,
    os.O_RDWR: _GENERIC_READ | _GENERIC_WRITE,
}

_RETRY_DELAYS_SECONDS = (0.001, 0.004, 0.015, 0.03, 0.05, 0.1, 0.3, 0.5, 1)


@cache
def login_directory() -> str:
    # Tools such as tox remove LOCALAPPDATA from the environment, which would split the group.
    path = ctypes.create_unicode_buffer(_MAX_PATH)
    ctypes.WinDLL("shell32").SHGetFolderPathW(None, _CSIDL_LOCAL_APPDATA, None, 0, path)
    return path.value


def real_path(path: str | os.PathLike[str]) -> str:
    try:
        return os.path.realpath(path)
    except OSError:
        # Windows may be unable to resolve a long path. Opening it succeeds, or reports the cause.
        return os.path.abspath(path)


def _retry[T](call: Callable[[], T], *codes: int) -> T:
    """Return the result of `call`, and retry while it fails with one of the error `codes`."""
    for delay in _RETRY_DELAYS_SECONDS:
        try:
            return call()
        except PermissionError as error:
            if error.winerror not in codes:
                raise
        time.sleep(delay)
    return call()


def _find_invalid_name(path: str | Path) -> str | None:
    """Return why `path` breaks the rules in "Naming Files, Paths, and Namespaces", or None."""
    # `os.path.abspath` would turn a reserved name into the path of its device.
    _, rest = os.path.splitdrive(os.fspath(path))
    for name in re.split(r"[\\/]", rest):
        # NTFS would take the text after a colon for the name of a hidden stream.
        if character := re.search(r'[<>:"|?*\x00-\x1f]', name):
            return f"Windows does not allow {character[0]!r} in the name {name!r}"
        if device := re.fullmatch(r"(?i)(con|prn|aux|nul|com[1-9]|lpt[1-9]) *(\..*)?", name):
            return f"Windows reserves the name {device[1]!r} for a device"
    return None


def _check_new_name(path: str | Path) -> None:
    if cause := _find_invalid_name(path):
        raise FileNotFoundError(errno.ENOENT, cause, os.fspath(path))


def _disposition(flags: int) -> int:
    """Return the argument of `CreateFileW` that says what to do if the file exists."""
    if not flags & os.O_CREAT:
        return _TRUNCATE_EXISTING if flags & os.O_TRUNC else _OPEN_EXISTING
    if flags & os.O_EXCL:
        return _CREATE_NEW
    return _CREATE_ALWAYS if flags & os.O_TRUNC else _OPEN_ALWAYS


def open_file(path: str | Path, flags: int, mode: int = 0o600) -> int:
    # `os.open` cannot set an ACL, and does not tell a sharing violation from a lack of permission.
    # It also defaults to text mode, which translates line breaks and removes a final 0x1A from the
    # file ("freopen, _wfreopen" in the reference of the C library).
    name = os.fsdecode(path)
    if "\0" in name:
        raise ValueError("embedded null character")
    if flags & os.O_CREAT:
        _check_new_name(name)
    access = _ACCESS_RIGHTS[flags & (os.O_WRONLY | os.O_RDWR)]
    attributes = security_attributes(mode) if flags & os.O_CREAT else None

    def create_handle() -> int:
        handle: int = kernel32.CreateFileW(
            name, access, _FILE_SHARE_READ_AND_WRITE, attributes, _disposition(flags), 0, None
        )
        # Windows reports a directory as "Access is denied".
        if handle == _INVALID_HANDLE and os.path.isdir(name):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), name)
        check(handle != _INVALID_HANDLE, name)
        return handle

    handle = _retry(create_handle, _ERROR_SHARING_VIOLATION)
    return msvcrt.open_osfhandle(handle, (flags & os.O_APPEND) | os.O_NOINHERIT)


def open_anonymous_file() -> int:
    # No process forks, so there is nothing to share.
    return os.open(os.devnull, os.O_RDWR | os.O_BINARY)


def reserve_database(path: Path) -> AbstractContextManager[object]:
    # If a scanner denies write access, SQLite silently opens the file read-only (`winOpen` in its
    # source). A scanner cannot deny write access while this process has the file open for writing.
    return _open_existing(f"{path}", f"{path}-wal", f"{path}-shm")


@contextmanager
def _open_existing(*paths: str) -> Iterator[None]:
    with ExitStack() as stack:
        for path in paths:
            with suppress(FileNotFoundError):
                stack.callback(os.close, open_file(path, os.O_RDWR))
        yield


def create_directory(path: Path, mode: int) -> None:
    if "\0" in str(path):
        raise ValueError("embedded null character")
    _check_new_name(path)
    check(kernel32.CreateDirectoryW(str(path), security_attributes(mode)), path)


def replace(source: str | Path, target: str | Path) -> None:
    # An open `target` is reported as "Access is denied".
    _retry(lambda: os.replace(source, target), _ERROR_ACCESS_DENIED, _ERROR_SHARING_VIOLATION)


def remove_file(path: str | Path) -> None:
    with suppress(FileNotFoundError):
        _retry(lambda: os.unlink(path), _ERROR_SHARING_VIOLATION)


def read_at(fd: int, size: int, offset: int) -> bytes:
    os.lseek(fd, offset, os.SEEK_SET)
    return os.read(fd, size)


def write_at(fd: int, data: bytes, offset: int) -> int:
    os.lseek(fd, offset, os.SEEK_SET)
    return os.write(fd, data)


def sync_file(fd: int) -> None:
    os.fsync(fd)


def sync_path(path: str | Path) -> None:
    # Windows flushes only a file that is open for writing.
    with open(path, "r+b", opener=open_file) as file:
        sync_file(file.fileno())


def sync_directory(path: str | os.PathLike[str]) -> None:
    """Do nothing, because the C library cannot open a directory."""


def explain_missing_path(path: str | Path) -> str | None:
    if cause := _find_invalid_name(path):
        return cause
    absolute = Path(os.path.abspath(path))
    if absolute.drive == "\\\\." or absolute.drive.startswith("\\\\.\\"):
        return "Windows reserves this name for a device"
    if not os.path.exists(absolute.anchor):
        return f"the drive {absolute.drive} does not exist"
    if (length := len(str(absolute))) >= _MAX_PATH:
        return (
            f"the path is too long: it needs {length} characters, and Windows limits a path to"
            f" {_MAX_PATH} unless LongPathsEnabled is set in the registry"
        )
    return None


def is_file_busy(error: BaseException) -> bool:
    return isinstance(error, OSError) and error.winerror == _ERROR_SHARING_VIOLATION


def path_in_uri(text: str) -> str:
    # `Path.as_uri` puts a slash before the drive, and encodes characters such as spaces.
    if re.match(r"/[A-Za-z]:", text):
        return unquote(text[1:])
    return text
