"""Example counts for properties that need more examples than the profile's default."""

from hypothesis import settings

from tests.hypothesis_profiles import PROFILE

SCALE = 1 if PROFILE == "ci" else settings().max_examples // 12
"""The multiplier for slow tests. The CI profile raises only the minimum number of examples."""


def at_least(examples):
    """Return settings with `examples` examples, or with more if the profile asks for more."""
    return settings(max_examples=max(examples * SCALE, settings().max_examples))
