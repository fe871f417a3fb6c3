"""Clocks on Windows. The citations are titles in Microsoft's documentation.

freezegun replaces `time.monotonic` and `time.perf_counter`, so this module reads the performance
counter itself.
"""

import ctypes
import sys
from ctypes import byref, c_uint64

assert sys.platform == "win32"

_INTERRUPT_TICKS_PER_SECOND = 10_000_000

# A call through `PyDLL` keeps the GIL, so reading a clock never switches threads.
_clocks = ctypes.PyDLL("kernel32")
_clocks.GetTickCount64.restype = c_uint64
_frequency = c_uint64()
_clocks.QueryPerformanceFrequency(byref(_frequency))


def monotonic() -> float:
    ticks = c_uint64()
    _clocks.QueryPerformanceCounter(byref(ticks))
    return ticks.value / _frequency.value


def uptime() -> float:
    # The counter includes sleep and hibernation ("Acquiring high-resolution time stamps"). To the
    # timeouts of a node, sleep therefore looks like a pause of its process.
    return monotonic()


def suspended_for() -> float:
    # The tick count includes sleep, and the unbiased interrupt time does not ("Windows Time").
    awake = c_uint64()
    _clocks.QueryUnbiasedInterruptTime(byref(awake))
    milliseconds: int = _clocks.GetTickCount64()
    return max(0.0, milliseconds / 1000 - awake.value / _INTERRUPT_TICKS_PER_SECOND)
