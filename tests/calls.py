"""Measures work in function calls, which do not depend on the host's load."""

import cProfile


def count_calls(function):
    with cProfile.Profile() as profile:
        function()
    return sum(entry.callcount for entry in profile.getstats())
