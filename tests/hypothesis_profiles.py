"""Hypothesis profiles. Examples are the same in every run, and no test has a deadline.

`make test` draws only 12 examples per property, because many laws apply to each type. CI draws 100
(`HYPOTHESIS_PROFILE=ci`), and `make sweep-tests` draws 120 (`many`). The `explore` profile draws
new examples in every run.
"""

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

# By default, Hypothesis also draws constants found in the loaded source code. That takes seconds,
# and makes the examples differ between workers and after unrelated edits.
providers._get_local_constants = Constants
