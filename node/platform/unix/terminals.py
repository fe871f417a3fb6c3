"""Terminals and the standard streams on Linux and macOS."""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_MAX_INPUT_BYTES = 1024


def on_console_close(callback: Callable[[], object]) -> None:
    """Call `callback` in a new thread if closing the console is about to end this process.

    The process ends when `callback` returns, or earlier if the system's time limit expires. A
    repeated registration has no effect. Unix sends SIGHUP instead, and never calls `callback`.
    """


def is_console_closing() -> bool:
    """Return whether a callback of `on_console_close` has started, so that little time remains."""
    return False


def exit_if_interrupt_is_stuck(exit_code: int) -> None:
    """Make Ctrl-C exit with `exit_code` if a blocking call holds back `KeyboardInterrupt`.

    On Unix, a signal interrupts the call.
    """


def has_controlling_terminal() -> bool:
    """Return whether this process has an open terminal whose closing would cause SIGHUP."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK))
    except OSError:
        return False
    return True


def switch_output_to_utf8() -> bool:
    """Make stdout and stderr use UTF-8 unless the user chose their encoding, as a locale does.

    Returns whether stdout was changed, in which case its reader may expect another encoding.
    """
    return False


def write_output(fd: int, data: bytes) -> int:
    """Write to stdout or stderr like `os.write`. `data` has the encoding of that stream."""
    return os.write(fd, data)


def is_broken_pipe(error: BaseException) -> bool:
    """Return whether `error` means that the reader of a pipe has closed it."""
    return isinstance(error, BrokenPipeError)


@contextmanager
def unbuffered_keyboard() -> Iterator[None]:
    """Make the terminal on stdin pass keys to `read_keys` immediately and without an echo."""
    import termios
    import tty

    before = termios.tcgetattr(sys.stdin)
    tty.setcbreak(sys.stdin)
    try:
        yield
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)


def read_keys(timeout: float) -> bytes:
    """Wait at most `timeout` seconds for keys, and return those that were pressed, if any.

    Raises:
        EOFError: The terminal was closed.
    """
    import select

    if not select.select([sys.stdin], [], [], timeout)[0]:
        return b""
    # Bypass the buffer of `sys.stdin`. An arrow key sends three bytes, and `select` would not
    # report a key that is buffered behind them.
    keys = os.read(sys.stdin.fileno(), _MAX_INPUT_BYTES)
    if not keys:
        raise EOFError
    return keys
