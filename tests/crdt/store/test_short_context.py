"""A short context cannot replace a write that its sender may have collected."""

import pytest

from coterie.crdt import HybridClock, LWWMap, Store
from coterie.crdt.store.short_context import needs_full_context

SECOND = 10**9


@pytest.mark.parametrize(("seconds", "is_needed"), [(5, False), (15, True)])
def test_unmentioned_write_needs_the_full_context_once_it_has_expired(seconds, is_needed):
    now = 10**18
    receiver = Store("receiver", HybridClock(lambda: now))
    sender = Store("sender", HybridClock(lambda: now))
    receiver.open("m", LWWMap).put("key", "old", ttl=10)
    now += seconds * SECOND
    sender.open("m", LWWMap)["key"] = "new"
    assert needs_full_context(receiver, sender.state(), receiver.update_log.is_stable) == is_needed


def test_unmentioned_stable_write_needs_the_full_context_whatever_the_clocks_say():
    now = 10**18
    receiver = Store("receiver", HybridClock(lambda: now))
    sender = Store("sender", HybridClock(lambda: now))
    receiver.open("m", LWWMap).put("key", "old", ttl=10)
    sender.open("m", LWWMap)["key"] = "new"
    assert not needs_full_context(receiver, sender.state(), receiver.update_log.is_stable)

    receiver.truncate_log(receiver.context.copy())
    assert needs_full_context(receiver, sender.state(), receiver.update_log.is_stable)
