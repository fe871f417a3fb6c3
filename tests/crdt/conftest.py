"""Hypothesis profiles for these tests: the same examples in every run, and none judged by time.

`make test` draws 12 examples of each property, because many laws apply to each type. A build draws
100 (`HYPOTHESIS_PROFILE=ci`), and `make long` 120 (`many`). `explore` draws new examples in each
run.
"""

from __future__ import annotations

import os

from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from hypothesis.internal.constants_ast import Constants

PROFILE = os.environ.get("HYPOTHESIS_PROFILE", "fixed")

_SLOW_IS_FINE = [HealthCheck.too_slow, HealthCheck.data_too_large]

for _name, _examples in (("fixed", 12), ("ci", 100), ("many", 120)):
    settings.register_profile(
        _name,
        max_examples=_examples,
        derandomize=True,
        deadline=None,
        database=None,
        suppress_health_check=_SLOW_IS_FINE,
    )
settings.register_profile(
    "explore",
    max_examples=5000,
    deadline=None,
    database=None,
    suppress_health_check=_SLOW_IS_FINE,
)
settings.load_profile(PROFILE)

providers._get_local_constants = Constants
"""Hypothesis would also draw the numbers in all source that is loaded: other examples whenever one
changes, and in each worker, after seconds of reading."""
