"""Measures work in function calls, which do not depend on the host's load."""

import gc
import sys


def count_calls(function):
    """Return the number of calls that `function` makes.

    cProfile would also count the calls of other threads, and a garbage collection would add the
    finalizers of objects from earlier tests.
    """
    count = 0

    def on_event(_, event, __):
        nonlocal count
        count += event in ("call", "c_call")

    was_enabled = gc.isenabled()
    gc.disable()
    sys.setprofile(on_event)
    try:
        function()
    finally:
        sys.setprofile(None)
        if was_enabled:
            gc.enable()
    return count
