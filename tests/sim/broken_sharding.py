"""Mutants of sharded maps; see `mutants`. A random plan seldom has the moment for some of them:
`test_sharding.py` has an occasion for each.
"""

from functools import partial

from coterie.gossip.sharding import coordinator as requests
from coterie.gossip.sharding import rebalancing as shards
from coterie.gossip.sharding.coordinator import Requests
from coterie.gossip.sharding.placement import Placement
from coterie.gossip.sharding.rebalancing import Copy, Shards


def drops_at_once(patch):
    """A member that does not hold a shard drops its copy without asking."""
    to_ask = Shards._to_ask

    def careless(self, *situation):
        asked = to_ask(self, *situation)
        for number in [number for number, copy in self.copies.items() if copy.gives_up]:
            self._drop(number)
            asked.pop(number, None)
        return asked

    patch.setattr(Shards, "_to_ask", careless)


def one_copy_is_enough(patch):
    """A write is acknowledged before others have it."""
    spread = Requests._spread

    def careless(self, job, now):
        job.need = 1
        spread(self, job, now)

    patch.setattr(Requests, "_spread", careless)


def is_whole_at_once(patch):
    """A new holder answers before it has the data."""
    patch.setattr(shards, "Copy", partial(Copy, whole=True))


def old_copies_lag_behind(patch):
    """A copy that is being replaced misses new writes, and is still read."""
    patch.setattr(Placement, "whole_at", lambda self, shard: self.holders(shard))
    take = Shards._take

    def lags(self, number, data):
        if number not in self.copies or not self.copies[number].gives_up:
            take(self, number, data)

    patch.setattr(Shards, "_take", lags)


def is_new_in_a_partition(patch):
    """The side without a copy says that nothing exists."""
    patch.setattr(Placement, "missing", lambda _: {})


def carries_out_what_is_late(patch):
    """A request that was under way for long overwrites what came after it."""
    patch.setattr(requests, "LATE", 2**62)
    patch.setattr(shards, "KEEP", 0)


def has_no_use_for_its_own_writes(patch):
    """A reader takes the first whole copy, also if that lacks what it has written."""
    patch.setattr(Requests, "here", lambda *_: None)
    patch.setattr(requests, "ABSENT_OR_FOUND", requests.OWN)
