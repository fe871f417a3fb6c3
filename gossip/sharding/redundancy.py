"""Decides whether a shard has enough replicas.

The replicas of a shard are sufficient if they span as many members, hosts and zones as its holders
do. The replicas need not be on the holders themselves. Rebalancing applies this rule, as does a
member that waits to become ready or to leave.

Counting members is not enough. Suppose that hosts A and B run two members each, and B restarts.
Its members hand off their replicas, so every shard still has two, but both are on A. If that
counted as sufficient, B would become ready without any data, and losing A would lose every entry.
"""

from collections.abc import Collection, Iterable
from operator import attrgetter
from typing import NamedTuple

FAILURE_DOMAINS = attrgetter("member"), attrgetter("host"), attrgetter("zone")


class MemberReplicas(NamedTuple):
    """The replicas that one member has or should have, and their location."""

    member: str
    host: str
    zone: str
    shards: int
    """A bitmap of the shards."""


def find_shortfall(
    actual: Collection[MemberReplicas], wanted: Collection[MemberReplicas], copies: int
) -> int:
    """Return a bitmap of the shards that span fewer members, hosts or zones than in `wanted`.

    No shard needs more than `copies` of any of these.
    """
    shortfall = 0
    for domain_of in FAILURE_DOMAINS:
        present = _count_domains(((domain_of(each), each.shards) for each in actual), copies)
        required = _count_domains(((domain_of(each), each.shards) for each in wanted), copies)
        for present_shards, required_shards in zip(present, required, strict=True):
            shortfall |= required_shards & ~present_shards
    return shortfall


def _count_domains(replicas: Iterable[tuple[str, int]], limit: int) -> list[int]:
    """Return `limit` bitmaps: the shards that are in at least one domain, in two, and so on."""
    by_domain: dict[str, int] = {}
    for domain, shards in replicas:
        by_domain[domain] = by_domain.get(domain, 0) | shards
    more_than = [0] * limit
    for shards in by_domain.values():
        for count in range(limit - 1, 0, -1):
            more_than[count] |= more_than[count - 1] & shards
        more_than[0] |= shards
    return more_than
