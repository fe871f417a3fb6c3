"""Intercepts the default action of SIGTERM, without taking the signal from the program.

An ordinary handler would change how programs behave. Some install their own handler only if they
find none. Others call the handler that they have replaced, and would die while they drain their
requests. The handler of this module therefore looks like `SIG_DFL` to the `signal` module.
"""

import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Any, NoReturn


class _HiddenHandler(int):
    """A callable with the value 0, which the `signal` module reports as `SIG_DFL`."""

    callback: Callable[[FrameType | None], object]
    address: int | None = None
    """The C function that calls this handler, or None if the handler was never installed."""

    def __int__(self) -> int:
        # `signal.signal` tries this conversion, and would install `SIG_DFL` if it succeeded.
        raise TypeError

    def __call__(self, _: int, frame: FrameType | None) -> None:
        self.callback(frame)


_handler = _HiddenHandler()
_forking_thread = threading.local()


def intercept_default_termination(callback: Callable[[FrameType | None], object]) -> None:
    """Make SIGTERM call `callback` with the interrupted frame, instead of ending the process.

    This does nothing outside the main thread, or if the signal is handled or ignored. Any handler
    that the program installs later replaces `callback`.
    """
    # Unlike `signal.getsignal`, this function sees the handlers of `faulthandler` and uWSGI.
    if _call_python_api("PyOS_getsig") is None:
        _handler.callback = callback
        with suppress(ValueError):
            signal.signal(signal.SIGTERM, _handler)
            _handler.address = _call_python_api("PyOS_getsig")


def terminate() -> NoReturn:
    """End this process as an unhandled SIGTERM does. Any thread may call this."""
    _call_python_api("PyOS_setsig", None)
    os.kill(os.getpid(), signal.SIGTERM)
    # The kernel discards that signal in the first process of a container.
    os._exit(128 + signal.SIGTERM)


def _call_python_api(name: str, *arguments: None) -> Any:
    """Call a function of Python's C API for SIGTERM. None stands for `SIG_DFL`."""
    import ctypes

    function = ctypes.pythonapi[name]
    function.restype = ctypes.c_void_p
    return function(signal.SIGTERM.value, *arguments)


def _before_fork() -> None:
    # Python forgets a signal that a child receives before its fork handlers have run, so
    # `Process.terminate` directly after `Process.start` would have no effect.
    is_hidden = _handler.address is not None and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    if is_hidden and _call_python_api("PyOS_getsig") == _handler.address:
        _forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _restore_mask() -> None:
    if (mask := vars(_forking_thread).pop("mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _after_fork_in_child() -> None:
    if hasattr(_forking_thread, "mask"):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        _restore_mask()


os.register_at_fork(
    before=_before_fork, after_in_parent=_restore_mask, after_in_child=_after_fork_in_child
)


def is_signal_blocked(number: int) -> bool:
    """Return whether the calling thread blocks the signal `number`."""
    return number in signal.pthread_sigmask(signal.SIG_BLOCK, ())
