"""The console and the standard streams on Windows."""

import ctypes
import errno
import io
import msvcrt
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

from coterie.node.platform.windows.api import check, kernel32

assert sys.platform == "win32"

_CTRL_C_EVENT = 0
_CTRL_CLOSE_EVENT = 2

_UTF8_CODE_PAGE = 65001
_GARBLED_TEXT_WARNING = (
    "coterie: the output is UTF-8, but the console is not, so text may be garbled; try:"
    " `chcp 65001`, or in PowerShell `[Console]::OutputEncoding = [Text.UTF8Encoding]::new()`"
)

_INTERRUPT_TIMEOUT_SECONDS = 0.5
_KEYBOARD_POLL_SECONDS = 0.05

_HandlerRoutine = ctypes.WINFUNCTYPE(ctypes.c_int, ctypes.c_uint32)

_routines: list[object] = []
"""Keeps the registered handlers alive, because Windows has only their addresses."""

_console_closing = threading.Event()


def _add_console_handler(handler: Callable[[int], bool]) -> None:
    """Call `handler` with each console event, before older handlers, which True skips."""
    routine = _HandlerRoutine(handler)
    _routines.append(routine)
    check(kernel32.SetConsoleCtrlHandler(routine, True))  # noqa: FBT003


@cache
def on_console_close(callback: Callable[[], object]) -> None:
    """Give `callback` up to five seconds (Microsoft's "HandlerRoutine callback function").

    A signal handler cannot do this: the process ends before the main thread can run it.
    """

    def handle(event: int) -> bool:
        if event == _CTRL_CLOSE_EVENT:
            _console_closing.set()
            callback()
        return False

    _add_console_handler(handle)


def is_console_closing() -> bool:
    return _console_closing.is_set()


def exit_if_interrupt_is_stuck(exit_code: int) -> None:
    """Watch the main thread, because Ctrl-C does not interrupt a wait for a socket or a lock."""

    def main_thread_position() -> object:
        frame = sys._current_frames().get(threading.main_thread().ident or 0)
        return frame and (frame, frame.f_lasti)

    def handle(event: int) -> bool:
        has_own_handler = signal.getsignal(signal.SIGINT) is not signal.default_int_handler
        if event != _CTRL_C_EVENT or has_own_handler:
            return False
        position = main_thread_position()
        signal.raise_signal(signal.SIGINT)
        time.sleep(_INTERRUPT_TIMEOUT_SECONDS)
        if position is not None and main_thread_position() == position:
            os._exit(exit_code)
        return True

    _add_console_handler(handle)


def has_controlling_terminal() -> bool:
    return False


def switch_output_to_utf8() -> bool:
    """Replace the ANSI code page, which Python uses for pipes and files (see `sys.stdout`)."""
    if os.environ.get("PYTHONIOENCODING"):
        return False
    changed = []
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and stream.encoding.lower() != "utf-8":
            stream.reconfigure(encoding="utf-8", errors=stream.errors)
            changed.append(stream)
    if sys.stdout not in changed:
        return False
    # A process without a console has the code page 0. No shell decodes its output.
    if kernel32.GetConsoleOutputCP() not in (0, _UTF8_CODE_PAGE):
        _warn_at_first_non_ascii_text(sys.stdout)
    return True


def _warn_at_first_non_ascii_text(stream: Any) -> None:
    """Name the remedy once, because PowerShell decodes a pipe with the code page of the console."""
    write = stream.write

    def write_and_check(text: str) -> Any:
        if not text.isascii():
            del stream.write
            print(_GARBLED_TEXT_WARNING, file=sys.stderr)
        return write(text)

    stream.write = write_and_check


def write_output(fd: int, data: bytes) -> int:
    # A console would read the bytes of `os.write` in its code page. A file object converts them.
    with open(fd, "wb", buffering=0, closefd=False) as stream:
        return stream.write(data)


def is_broken_pipe(error: BaseException) -> bool:
    # The C library reports EINVAL instead: https://github.com/python/cpython/issues/79935
    if isinstance(error, OSError) and error.errno == errno.EINVAL:
        return error.filename is None and error.winerror is None
    return isinstance(error, BrokenPipeError)


@contextmanager
def unbuffered_keyboard() -> Iterator[None]:
    yield


def read_keys(timeout: float) -> bytes:
    if msvcrt.kbhit():
        return msvcrt.getch()
    time.sleep(min(timeout, _KEYBOARD_POLL_SECONDS))
    return b""
