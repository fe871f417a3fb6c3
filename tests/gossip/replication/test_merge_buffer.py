"""Which received fragments are merged at once."""

import pytest

from coterie.crdt import HybridClock, LWWMap, Store
from coterie.gossip.replication.merge_buffer import MergeBuffer, Outcome, Received


@pytest.mark.parametrize(
    ("is_stable", "outcome"), [(False, Outcome.MERGED), (True, Outcome.NEEDS_FULL_CONTEXT)]
)
def test_push_that_omits_a_stable_write_with_a_ttl_is_pulled_instead(is_stable, outcome):
    """The sender may have dropped the expired write before both clocks were set back."""
    receiver = Store("receiver", HybridClock(lambda: 10**18))
    sender = Store("sender", HybridClock(lambda: 10**18))
    receiver.open("m", LWWMap).put("key", "old", ttl=10)
    sender.open("m", LWWMap)["key"] = "new"
    if is_stable:
        receiver.truncate_log(receiver.context.copy())

    push = Received(sender.state()._replace(complete=False), 100, short_context_of="sender")
    assert MergeBuffer(receiver).merge(push) is outcome
