"""The Windows libraries through ctypes, and the security descriptors of files."""

import ctypes
import errno
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from ctypes import byref, c_int, c_ulong, c_void_p, c_wchar_p
from functools import cache
from pathlib import Path

assert sys.platform == "win32"


kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
advapi32 = ctypes.WinDLL("advapi32", use_last_error=True)
kernel32.CreateFileW.restype = c_void_p
CURRENT_PROCESS = c_void_p(-1)

TOKEN_QUERY = 8
TOKEN_USER = 1
MAX_TOKEN_USER_POINTERS = 32
"""The size of a buffer that has room for a `TOKEN_USER` structure and the longest SID."""

SDDL_REVISION = 1
SE_FILE_OBJECT = 1
DACL_SECURITY_INFORMATION = 4


class SecurityAttributes(ctypes.Structure):
    _fields_ = (("size", c_ulong), ("descriptor", c_void_p), ("is_inheritable", c_int))


def check(is_ok: object, path: str | Path | None = None) -> None:
    """Raise the last error of this thread, unless the call's result `is_ok` is true."""
    if not is_ok:
        code = ctypes.get_last_error()
        error = OSError(None, ctypes.FormatError(code).strip(), path and os.fspath(path), code)
        # Report a missing file in the words of the built-in `open`, as on other systems.
        if isinstance(error, FileNotFoundError):
            error.strerror = os.strerror(errno.ENOENT)
        raise error


@cache
def user_sid() -> str:
    """Return the security identifier (SID) of this process's user."""
    token = c_void_p()
    check(advapi32.OpenProcessToken(CURRENT_PROCESS, TOKEN_QUERY, byref(token)))
    try:
        user = (c_void_p * MAX_TOKEN_USER_POINTERS)()
        size = c_ulong(ctypes.sizeof(user))
        check(advapi32.GetTokenInformation(token, TOKEN_USER, user, size, byref(size)))
    finally:
        kernel32.CloseHandle(token)
    text = c_wchar_p()
    check(advapi32.ConvertSidToStringSidW(c_void_p(user[0]), byref(text)))
    return _take_string(text)


def _take_string(text: c_wchar_p) -> str:
    """Return the value of a string that Windows has allocated, and free the string."""
    value = text.value or ""
    kernel32.LocalFree(text)
    return value


def private_acl() -> str:
    """Return an ACL that admits only the system, the administrators and this user.

    The files in a directory inherit the entries. Unlike `os.mkdir`, the ACL names the user instead
    of the owner, because the administrators own the files of an elevated process. The user would
    be locked out of those files: https://github.com/python/cpython/issues/157876
    """
    entries = (f"(A;OICI;FA;;;{trustee})" for trustee in ("SY", "BA", user_sid()))
    return "D:P" + "".join(entries)


def _parse_acl(acl: str) -> c_void_p:
    """Return a new security descriptor with `acl`. The caller must free it."""
    descriptor = c_void_p()
    parse = advapi32.ConvertStringSecurityDescriptorToSecurityDescriptorW
    check(parse(acl, SDDL_REVISION, byref(descriptor), None))
    return descriptor


@contextmanager
def _freeing(descriptor: c_void_p) -> Iterator[c_void_p]:
    try:
        yield descriptor
    finally:
        kernel32.LocalFree(descriptor)


@cache
def _private_attributes() -> SecurityAttributes:
    size = ctypes.sizeof(SecurityAttributes)
    return SecurityAttributes(size=size, descriptor=_parse_acl(private_acl()), is_inheritable=False)


def security_attributes(mode: int) -> object:
    """Return the argument with which `CreateFileW` or `CreateDirectoryW` applies a Unix `mode`."""
    return None if mode & 0o077 else byref(_private_attributes())


def read_acl(path: str | Path) -> str:
    """Return the ACL of `path` as text."""
    descriptor = c_void_p()
    kind = DACL_SECURITY_INFORMATION
    code = advapi32.GetNamedSecurityInfoW(
        os.fspath(path), SE_FILE_OBJECT, kind, None, None, None, None, byref(descriptor)
    )
    # This function returns its error code instead of setting the last error.
    if code:
        raise ctypes.WinError(code)
    text = c_wchar_p()
    with _freeing(descriptor):
        describe = advapi32.ConvertSecurityDescriptorToStringSecurityDescriptorW
        check(describe(descriptor, SDDL_REVISION, kind, byref(text), None), path)
    return _take_string(text)


def write_acl(path: str | Path, acl: str) -> None:
    """Replace the ACL of `path` with the text `acl`."""
    with _freeing(_parse_acl(acl)) as descriptor:
        name = os.fspath(path)
        check(advapi32.SetFileSecurityW(name, DACL_SECURITY_INFORMATION, descriptor), path)
