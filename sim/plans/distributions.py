"""Random distributions used to generate plans."""

from collections.abc import Mapping
from math import exp, log
from random import Random


def weighted_choice[T](random: Random, weights: Mapping[T, float]) -> T:
    """Return a key of `weights`, with a probability proportional to its value."""
    return random.choices(list(weights), list(weights.values()))[0]


def log_uniform(random: Random, low: float, high: float) -> float:
    """Return a log-uniform value: the range 1 to 10 is as likely as the range 10 to 100."""
    return exp(random.uniform(log(low), log(high)))


def draw_intensity(random: Random, low: float = 0.002, high: float = 0.3) -> float:
    """Return a log-uniform fault intensity, by default a probability, to two significant digits."""
    return float(f"{log_uniform(random, low, high):.2g}")


def log_uniform_int(random: Random, low: int, high: int) -> int:
    """Return a log-uniform integer from `low` to `high`, inclusive."""
    return min(high, int(log_uniform(random, low, high + 1)))


def draw_time(random: Random, first: float, last: float) -> float:
    """Return a uniformly distributed time in seconds, rounded to the millisecond."""
    return round(random.uniform(first, last), 3)
