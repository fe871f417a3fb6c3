"""Windows ends a process without a signal, so there is nothing to intercept."""

import os
import signal
from collections.abc import Callable
from types import FrameType
from typing import NoReturn


def intercept_default_termination(callback: Callable[[FrameType | None], object]) -> None:
    """Do nothing. `on_console_close` covers the only termination that Windows announces."""


def terminate() -> NoReturn:
    os._exit(128 + signal.SIGTERM)


def is_signal_blocked(number: int) -> bool:
    """Return False, because Windows has no signal masks."""
    return False
