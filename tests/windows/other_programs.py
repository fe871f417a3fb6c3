"""Imitates what other programs and the system do to files on Windows. Importable on any system."""

import ctypes
import os
import re
import time
from contextlib import contextmanager
from ctypes import byref, c_void_p, c_wchar_p
from types import SimpleNamespace

from coterie import BlockingNode, Config

SHARE_NOTHING = 0
SHARE_READ = 1

GENERIC_READ = 0x8000_0000
OPEN_EXISTING = 3
DACL = 4


def node_with(data_dir, **settings):
    return BlockingNode(Config(name="a", bind="127.0.0.1:0", data_dir=data_dir, **settings))


class Scanner:
    """Keeps `path` open like a virus scanner, until `close` is called."""

    def __init__(self, path, sharing=SHARE_NOTHING):
        self._kernel32 = ctypes.WinDLL("kernel32")
        create = self._kernel32.CreateFileW
        create.restype = c_void_p
        self._handle = create(str(path), GENERIC_READ, sharing, None, OPEN_EXISTING, 0, None)
        self.is_open = self._handle != c_void_p(-1).value

    def close(self):
        if self.is_open:
            self._kernel32.CloseHandle(c_void_p(self._handle))
            self.is_open = False


def on_retry(monkeypatch, module, action):
    """Call `action` whenever `module` of the Windows package waits before another attempt."""
    clock = SimpleNamespace(sleep=lambda _: action(), monotonic=time.monotonic)
    monkeypatch.setattr(f"coterie.node.platform.windows.{module}.time", clock)


@contextmanager
def scanning(monkeypatch, path, sharing=SHARE_NOTHING):
    """Keep `path` open until an operation has failed once, and check that one has."""
    scanner = Scanner(path, sharing)
    assert scanner.is_open
    on_retry(monkeypatch, "files", scanner.close)
    try:
        yield
        assert not scanner.is_open, f"no operation has waited for {path}"
    finally:
        scanner.close()


def readers(path):
    """Return the trustees to which the ACL of `path` grants any right."""
    advapi32 = ctypes.WinDLL("advapi32")
    descriptor = c_void_p()
    text = c_wchar_p()
    get = advapi32.GetNamedSecurityInfoW
    assert get(os.fspath(path), 1, DACL, None, None, None, None, byref(descriptor)) == 0
    describe = advapi32.ConvertSecurityDescriptorToStringSecurityDescriptorW
    assert describe(descriptor, 1, DACL, byref(text), None)
    return set(re.findall(r"\(A;[^)]*;([^;)]+)\)", text.value))
