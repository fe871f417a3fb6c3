"""Tests that a graceful restart keeps the unused quota of an exact limit, but only once."""

from random import Random

import pytest

from coterie.crdt import CrdtError
from coterie.crdt.core.values import pack
from coterie.gossip.coordination import quota_borrowing, quota_resumption
from coterie.gossip.persistence import Persistence
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.rpc_kinds import RpcKind
from tests.gossip.coordination.quota_cluster import KEY, RATE, QuotaCluster

# The unused quota survives.


@pytest.mark.parametrize("size", [1, 2, 3, 4])
@pytest.mark.parametrize("used", [0, 1, 20])
@pytest.mark.parametrize("is_rolling", [True, False])
def test_deployments_keep_exactly_the_unused_quota(size, used, is_rolling):
    cluster = QuotaCluster(size)
    assert not used or cluster.hit("n0", used)
    for _ in range(3):
        for names in [[name] for name in cluster.names] if is_rolling else [cluster.names]:
            cluster.restart(*names)
    assert cluster.drain() == RATE - used


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("used", [0, 1])
def test_first_hit_after_a_restart_waits_for_the_resumption(size, used):
    cluster = QuotaCluster(size)
    assert not used or cluster.hit("n0", RATE - 1)
    cluster.stop(*cluster.names)
    cluster.start(*cluster.names[1:])
    cluster.start("n0", wait=False)
    while not cluster.net.peers["n0"].readiness.ready:
        cluster.net.step()
    assert cluster.hit("n0")


@pytest.mark.parametrize("size", [2, 4])
def test_first_hit_without_a_majority_wastes_no_quota(size):
    cluster = QuotaCluster(size)
    first, second = cluster.names[: size // 2], cluster.names[size // 2 :]
    cluster.stop(*first)
    assert not any(cluster.hit(name) for name in second)
    cluster.stop(*second)
    cluster.start(*cluster.names)
    assert cluster.drain() == RATE


def test_refused_request_for_an_absent_members_quota_ends_when_that_member_returns():
    cluster = QuotaCluster(4)
    cluster.stop(*cluster.names)
    cluster.start("n0", "n1", "n2")
    # n0 also requests the quota of n3. No member can vote until n3 has confirmed the restarts.
    assert not cluster.hit("n0")
    cluster.start("n3")
    cluster.net.run(2)
    # If n0 and n3 both requested the quota of n3 now, each would get two of the four votes.
    cluster.net.cut(["n0", "n1"], ["n2", "n3"])
    cluster.submit("n0")
    cluster.submit("n3")
    cluster.net.run(0.01)
    cluster.net.heal()
    cluster.net.run(2)
    cluster.drain()
    assert cluster.admitted.total() == RATE


def test_promises_that_arrive_after_the_leave_are_not_lost():
    cluster = QuotaCluster()
    assert cluster.submit("n0").admitted is None
    cluster.restart("n0")
    cluster.drain()
    assert cluster.admitted.total() == RATE


def test_quota_waits_for_a_missing_member_through_further_restarts():
    cluster = QuotaCluster()
    assert cluster.hit("n0", 4)
    assert cluster.hit("n1", 2)
    assert cluster.hit("n2", 1)
    cluster.stop("n2")
    cluster.restart("n0")
    # This hit is borrowed from n1, together with a surplus.
    assert cluster.hit("n0")
    for _ in range(2):
        cluster.restart("n0")
    cluster.start("n2")
    assert cluster.drain() == RATE - 8


def test_crashed_member_loses_only_its_own_quota():
    cluster = QuotaCluster()
    assert all(cluster.hit(name) for name in cluster.names)
    cluster.net.kill("n1")
    cluster.start("n1")
    cluster.restart(*cluster.names)
    assert cluster.drain() == 2 * (RATE // 3 - 1)


def test_expected_name_that_never_ran_is_no_acceptor():
    cluster = QuotaCluster(spare=["spare"])
    assert cluster.hit("n0")
    cluster.restart(*cluster.names)
    assert cluster.drain() == RATE - 1


def test_member_without_a_disk_is_an_acceptor():
    cluster = QuotaCluster(diskless=["n1", "n2"])
    assert cluster.hit("n0")
    cluster.stop("n0")
    copy = cluster.copy("n0")
    cluster.start("n0")
    assert cluster.drain() == RATE - 1
    cluster.restore("n0", copy)
    assert cluster.drain() == 0


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.parametrize("offset", [-2, 3600])
def test_window_that_began_while_all_were_stopped_has_its_full_rate(size, offset):
    cluster = QuotaCluster(size)
    cluster.stop(*cluster.names)
    cluster.skip_to_next_window(offset=offset)
    cluster.start(*cluster.names)
    cluster.net.run(2)
    assert cluster.hit("n0")
    cluster.restart(*cluster.names)
    assert cluster.drain() == RATE - 1


def test_new_window_survives_a_restart_before_the_other_members_are_back():
    cluster = QuotaCluster()
    cluster.stop(*cluster.names)
    cluster.skip_to_next_window(offset=3600)
    cluster.start("n0")
    cluster.net.run(20)
    cluster.restart("n0")
    cluster.start("n1", "n2")
    assert cluster.drain() == RATE


def test_process_without_expected_members_passes_the_record_on():
    cluster = QuotaCluster()
    assert cluster.hit("n0", RATE // 3)
    assert cluster.hit("n1")
    cluster.stop(*cluster.names)
    expected, cluster.expected = cluster.expected, None
    cluster.start("n1", "n2")
    cluster.stop("n1", "n2")
    cluster.expected = expected
    cluster.start(*cluster.names)
    assert cluster.drain() == 2 * RATE // 3 - 1


def test_record_is_replaced_once_it_is_full(monkeypatch):
    monkeypatch.setattr(quota_resumption, "MAX_SAVED_PROCESSES", 2)
    cluster = QuotaCluster()
    assert all(cluster.hit(name) for name in cluster.names)
    cluster.stop("n2")
    for _ in range(3):
        cluster.restart("n0")
    cluster.start("n2")
    assert cluster.drain() == 2 * (RATE // 3 - 1)


# The quota is resumed only once.


def restart_and_drain(cluster, *names):
    """Restart `names`, use up the limit, and return copies of the stopped members' directories."""
    assert all(cluster.hit(name) for name in cluster.names)
    cluster.stop(*names)
    copies = {name: cluster.copy(name) for name in names}
    cluster.start(*names)
    assert cluster.drain() == RATE - len(cluster.names)
    return copies


@pytest.mark.parametrize("size", [1, 3])
def test_crash_after_the_resumption_does_not_resume_again(size):
    cluster = QuotaCluster(size)
    restart_and_drain(cluster, "n0")
    cluster.restore("n0", cluster.copy("n0"))
    assert cluster.drain() == 0


@pytest.mark.parametrize("crashes", [False, True])
def test_one_acceptor_refuses_old_copies_of_all_other_directories(crashes):
    cluster = QuotaCluster()
    copies = restart_and_drain(cluster, "n0", "n1")
    if crashes:
        cluster.restore("n2", cluster.copy("n2"))
    cluster.net.cut(["n0", "n1"], ["n2"])
    for name, copy in copies.items():
        cluster.restore(name, copy)
    assert cluster.drain() == 0
    cluster.net.heal()
    cluster.net.run(15)
    assert cluster.drain() == 0


def test_old_copy_is_refused_after_later_restarts():
    cluster = QuotaCluster()
    copies = restart_and_drain(cluster, "n0")
    cluster.restart("n0")
    cluster.net.run(1)
    cluster.restore("n0", copies["n0"])
    assert cluster.drain() == 0


@pytest.mark.parametrize("is_partitioned", [False, True])
def test_copy_and_original_that_run_at_once_do_not_both_resume(is_partitioned):
    cluster = QuotaCluster()
    assert all(cluster.hit(name) for name in cluster.names)
    cluster.stop("n0")
    cluster.net.disks["copy"] = cluster.copy("n0")
    if is_partitioned:
        cluster.net.cut(["n0", "n1"], ["copy", "n2"])
    cluster.start("n0", wait=False)
    cluster.start("copy", wait=False, machine="n0")
    cluster.net.run(15)
    cluster.drain()
    cluster.net.heal()
    cluster.net.run(15)
    cluster.drain()
    assert 2 * RATE // 3 < cluster.admitted.total() <= RATE


def test_record_that_waits_for_an_acceptor_keeps_its_identity():
    cluster = QuotaCluster()
    copies = restart_and_drain(cluster, "n0")
    cluster.net.cut(["n0"], ["n1", "n2"])
    cluster.restore("n0", copies["n0"])
    cluster.stop("n0")
    cluster.net.heal()
    cluster.start("n0")
    cluster.net.run(10)
    assert cluster.drain() == 0


@pytest.mark.parametrize("slow", ["n0", "n1"])
def test_resuming_process_and_acceptor_wait_for_their_commits(slow):
    cluster = QuotaCluster(2)
    assert cluster.hit("n0")
    assert cluster.hit("n1", RATE // 2)
    cluster.stop("n0")
    cluster.start("n0", wait=False)
    commits = cluster.net.peers[slow].components.commits
    commits.is_disk_busy = True
    cluster.net.run(8)
    assert cluster.drain() == 0
    commits.is_disk_busy = False
    cluster.net.run(1)
    assert cluster.drain() == RATE // 2 - 1


@pytest.mark.parametrize("has_crashed", [False, True])
def test_leaving_member_spends_nothing_that_it_has_saved(has_crashed):
    cluster = QuotaCluster()
    assert cluster.hit("n1")
    if has_crashed:
        # The new process has no quota, so it saves only the surplus of a loan.
        assert cluster.hit("n0", RATE // 3)
        cluster.restore("n0", cluster.copy("n0"))
    assert cluster.hit("n0")
    peer = cluster.net.peers["n0"]
    cluster.net.leave(peer)
    while peer.phase != "left":
        cluster.submit("n0")
        cluster.net.step()
    assert peer.components.exact_limits.take(KEY, cluster.length, RATE, 1) is not True
    cluster.net.kill("n0")
    cluster.start("n0")
    cluster.drain()
    assert RATE // 2 < cluster.admitted.total() <= RATE


def test_resumed_member_does_not_promise_a_quota_twice():
    cluster = QuotaCluster()
    cluster.net.cut(["n0", "n1"], ["n2"])
    assert cluster.hit("n0", RATE // 3)
    cluster.net.heal()
    cluster.restart("n1")
    cluster.net.run(1)
    # Only n1 knows that the quota of n0 is taken.
    cluster.restore("n0", cluster.copy("n0"))
    assert cluster.drain() == 2 * RATE // 3


def test_old_copy_does_not_vote_on_a_window_that_began_after_its_leave():
    cluster = QuotaCluster(per=60)
    cluster.stop("n0")
    copy = cluster.copy("n0")
    # The process in between has no record, so the acceptors know of no reservation.
    cluster.net.disks["n0"] = {}
    cluster.start("n0")
    cluster.net.run(66 - cluster.net.now / SECOND)
    cluster.net.cut(["n0", "n1"], ["n2"])
    assert cluster.hit("n0", RATE // 3)
    cluster.net.heal()
    cluster.restore("n0", copy)
    cluster.net.run(10)
    assert cluster.drain() == 2 * RATE // 3


def test_two_records_of_one_name_do_not_both_vote_on_an_idle_window():
    cluster = QuotaCluster()
    cluster.stop("n0")
    older = cluster.copy("n0")
    cluster.net.disks["n0"] = {}
    cluster.start("n0")
    cluster.net.run(4)
    cluster.stop(*cluster.names)
    newer, cluster.net.disks["n0"] = cluster.copy("n0"), older
    cluster.skip_to_next_window(offset=3600)
    cluster.start(*cluster.names)
    cluster.net.run(10)
    cluster.net.cut(["n0", "n1"], ["n2"])
    assert cluster.hit("n0", RATE // 3)
    cluster.net.heal()
    cluster.restore("n0", newer)
    cluster.net.run(10)
    assert cluster.drain() == 2 * RATE // 3


def test_process_with_a_slow_clock_does_not_vouch_for_the_window_of_its_predecessor():
    cluster = QuotaCluster()
    cluster.net.cut(["n0", "n1"], ["n2"])
    assert cluster.hit("n0", RATE // 3)
    cluster.net.heal()
    # By this clock, the window begins while the second process is running.
    cluster.net.clock_offsets["n0"] = -8 * SECOND
    cluster.restore("n0", cluster.copy("n0"))
    cluster.net.run(15)
    cluster.stop("n0")
    cluster.net.clock_offsets["n0"] = 0
    cluster.start("n0")
    assert cluster.drain() == 2 * RATE // 3


def test_record_is_ignored_after_a_run_of_an_earlier_release():
    cluster = QuotaCluster(1)
    cluster.stop("n0")
    # Release 0.6.0 saves its epoch, and may use the next window. It leaves the record in place.
    earlier_release = Persistence(cluster.copy("n0"))
    earlier_release.next_epoch(0, Random(1).randbytes)
    cluster.net.disks["n0"].update(earlier_release.pending)
    cluster.skip_to_next_window(offset=3600)
    cluster.start("n0")
    assert cluster.drain() == 0


def test_member_of_an_earlier_release_delays_the_resumption_until_its_upgrade():
    cluster = QuotaCluster(2)
    assert cluster.hit("n0")
    assert cluster.hit("n1", RATE // 2)
    del cluster.net.peers["n1"].components.rpc.handlers[RpcKind.QUOTA_RESERVATION]
    cluster.restart("n0")
    cluster.net.run(12)
    assert cluster.drain() == 0
    cluster.restore("n1", cluster.copy("n1"))
    assert cluster.drain() == RATE // 2 - 1


def test_record_is_ignored_if_the_expected_members_have_changed():
    cluster = QuotaCluster(1)
    assert cluster.hit("n0")
    cluster.stop("n0")
    cluster.expected = ["n0", "n1"]
    cluster.start("n0", "n1")
    assert cluster.drain() == 0


@pytest.mark.parametrize(("waits", "new_table_size"), [(False, 4), (True, 4), (True, 20)])
def test_usage_of_evicted_keys_is_resumed(monkeypatch, waits, new_table_size):
    monkeypatch.setattr(quota_borrowing, "MAX_TRACKED_SHARES", 4)
    cluster = QuotaCluster()
    keys = [b"%012d" % number for number in range(10)]
    assert all(cluster.hit("n0", RATE // 3, key) for key in keys)
    assert all(cluster.hit(name, key=keys[0]) for name in ("n1", "n2"))
    cluster.stop("n2")
    cluster.restart("n0")
    monkeypatch.setattr(quota_borrowing, "MAX_TRACKED_SHARES", new_table_size)
    if waits:
        # The new process fills its own table and cells before it resumes the saved ones.
        assert all(cluster.hit("n0", key=key) for key in keys)
    cluster.start("n2")
    for key in keys:
        cluster.drain(key=key)
    assert len(cluster.admitted) == len(keys)
    assert max(cluster.admitted.values()) <= RATE


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xc1",
        pack(7),
        pack(["n1", 1, []]),
        pack(["n1", -1, [b"r" * 9]]),
        pack([[], 1, [b""]]),
    ],
)
def test_malformed_reservation_gets_no_response(body):
    cluster = QuotaCluster(2)
    caller, responses = cluster.net.peers["n1"].components, []
    now, acceptor = cluster.net.now, caller.membership.get("n0")
    caller.rpc.call(
        acceptor,
        RpcKind.QUOTA_RESERVATION,
        body,
        now + SECOND,
        now,
        lambda b, _: responses.append(b),
    )
    cluster.net.run(3)
    assert responses == [None]


def test_malformed_record_prevents_the_start():
    cluster = QuotaCluster(1)
    cluster.stop("n0")
    cluster.net.disks["n0"][b"sv"] = pack(7)
    with pytest.raises(CrdtError, match="malformed quota record"):
        cluster.start("n0")
