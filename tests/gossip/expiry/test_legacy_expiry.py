"""Tests for the deadlines of names while a member of release 0.5 is expected."""

import pytest

from coterie.gossip.expiry import legacy_expiry
from coterie.gossip.expiry.deadlines import data_prefix
from coterie.gossip.expiry.entry_expiry import MAX_EXPIRED_KEYS_PER_SLICE
from coterie.gossip.member import PROTOCOL
from tests.gossip.expiry import test_name_expiry as common
from tests.gossip.expiry.clusters import cluster, expire, nearly_expired, restart, values


@pytest.fixture(autouse=True)
def _all_members_are_old(monkeypatch):
    monkeypatch.setattr(legacy_expiry, "CUTOFF_PROTOCOL", PROTOCOL + 1)


# These tests run a second time, under the rules of the old release.
test_late_increment = common.test_late_increment_does_not_count_in_the_next_window
test_unsent_increment = common.test_unsent_increment_on_a_disk_expires
test_overtaking_write = common.test_write_that_overtakes_the_expiry_survives
test_pull_response = common.test_writes_that_precede_the_expiry_in_a_pull_response_survive
test_busy_name = common.test_busy_name_loses_no_new_write_and_keeps_no_old_write
test_race_with_ttl = common.test_expire_tolerates_an_expiry_between_the_write_and_ttl


@pytest.mark.parametrize("elements", [1, 3 * MAX_EXPIRED_KEYS_PER_SLICE])
def test_late_write_of_a_leaving_member_that_missed_the_marker_expires(elements):
    net, (a, _, c) = cluster()
    a.set("name").add("early")
    expire(net, a, "name", 2)
    net.run(1.99)
    net.cut(["n0", "n1"], ["n2"])
    net.run(0.02)
    net.heal()
    c.set("name").update(range(elements))
    assert c.ttl("name") == 0
    net.leave(c)
    net.until(lambda: c.phase == "left", 1)
    net.run(5)
    assert not a.names()


def receive_write_before_marker(net, writer, receiver):
    """Deliver only a write of the next window, just before `receiver` takes over the drop."""
    net.cut(["n0", "n1"], ["n2"])
    net.run(5.9)
    writer.counter("quota").increment(100)
    keys = dict.fromkeys(writer.store.keys(data_prefix("quota")), ())
    for _, message in writer.store.encode_messages(keys, 1000):
        receiver.store.join(receiver.store.decode(message))
    assert receiver.counter("quota").value == 101


def test_takeover_waits_for_the_marker_that_a_write_has_overtaken():
    net, (_, b, c) = nearly_expired()
    receive_write_before_marker(net, b, c)
    net.run(0.3)
    net.heal()
    net.run(30)
    assert values(net) == {100}


def test_takeover_does_not_wait_forever_for_a_missing_update():
    net, (_, b, c) = nearly_expired()
    receive_write_before_marker(net, b, c)
    net.run(5)
    assert not c.names()


def test_late_write_expires_if_its_member_returns_after_the_upgrade(monkeypatch):
    net, (a, _, c) = nearly_expired()
    net.cut(["n0", "n1"], ["n2"])
    c.counter("quota").increment(10)
    net.run(0.3)
    net.kill("n2")
    net.heal()
    net.until(lambda: not a.names(), 30)
    a.counter("quota").increment(100)
    net.run(20)
    monkeypatch.setattr(legacy_expiry, "CUTOFF_PROTOCOL", PROTOCOL)
    c = restart(net, "n2")
    net.run(60)
    assert values(net) == {100}
    assert not c.store.removals
