"""Tests for the durability and the faults of simulated disks."""

from typing import Any

import pytest

from coterie.sim import SimError
from coterie.sim.environment.disk import SYNC_SECONDS, Disk, DiskFault, Health, Snapshot
from coterie.sim.environment.event_queue import SECOND

SYNC_DELAY_NS = round(SYNC_SECONDS * SECOND)


def test_process_crash_loses_no_writes() -> None:
    disk = Disk()
    disk.write(((b"a", b"1"), (b"b", b"2")), now=0)
    disk.write(((b"a", None), (b"c", b"3")), now=1)
    assert disk.read(now=1) == {b"b": b"2", b"c": b"3"}


def test_power_loss_discards_only_unsynced_transactions() -> None:
    disk = Disk()
    disk.write(((b"a", b"old"),), now=0)
    disk.write(((b"a", b"new"), (b"b", b"1")), now=SECOND)
    disk.lose_power(now=SECOND + SYNC_DELAY_NS - 1)
    assert disk.read(now=2 * SECOND) == {b"a": b"old"}


def test_record_survives_power_loss_after_one_second() -> None:
    disk = Disk()
    disk.write(((b"a", b"1"),), now=0)
    disk.lose_power(now=SECOND)
    assert disk.read(now=SECOND) == {b"a": b"1"}


def test_read_does_not_make_writes_durable() -> None:
    disk = Disk()
    disk.write(((b"a", b"1"),), now=0)
    assert disk.read(now=1) == {b"a": b"1"}
    disk.lose_power(now=2)
    assert disk.read(now=3) == {}


def test_wiped_disk_is_empty() -> None:
    disk = Disk()
    disk.write(((b"a", b"1"),), now=0)
    disk.write(((b"b", b"1"),), now=SECOND)
    disk.wipe()
    assert disk.read(now=5 * SECOND) == {}


def test_read_returns_a_copy() -> None:
    disk = Disk()
    disk.write(((b"a", b"1"),), now=0)
    records = dict(disk.read(now=1))
    records[b"a"] = b"2"
    assert disk.read(now=1) == {b"a": b"1"}


def filled_disk(records: int = 100, **health: float) -> Disk:
    """Return a disk with `records` unsynced single-record transactions, all written at time 0."""
    disk = Disk(seed=3, name="n1")
    disk.health = Health(**health)
    for number in range(records):
        disk.write(((b"%03d" % number, b"value"),), now=0)
    return disk


def test_slow_disk_loses_more_on_power_loss() -> None:
    fast, slow = filled_disk(), filled_disk(sync=10.0)
    assert fast.lose_power(now=SECOND) == 0
    assert slow.lose_power(now=SECOND) == 100
    assert slow.read(now=SECOND) == {}
    synced = filled_disk(sync=10.0)
    assert synced.lose_power(now=10 * SECOND) == 0


def test_power_loss_discards_everything_from_the_first_torn_transaction() -> None:
    assert filled_disk(torn=0.0).lose_power(now=1) == 0
    kept = []
    disk = Disk(seed=3, name="n1")
    disk.health = Health(torn=0.1)
    for _ in range(200):
        disk.wipe()
        for number in range(100):
            disk.write(((b"%03d" % number, b""),), now=0)
        lost = disk.lose_power(now=1)
        assert list(disk.read(now=1)) == [b"%03d" % number for number in range(100 - lost)]
        kept.append(100 - lost)
    assert sum(kept) / len(kept) == pytest.approx(9, abs=2)


def test_failed_sync_discards_only_unsynced_transactions() -> None:
    disk = Disk(seed=3, name="n1")
    disk.write(((b"old", b"1"),), now=0)
    disk.write(((b"young", b"1"),), now=SECOND)
    disk.health = Health(error=1.0)
    with pytest.raises(DiskFault, match="does not sync"):
        disk.write(((b"new", b"1"),), now=SECOND + 1)
    assert disk.read(now=2 * SECOND) == {b"old": b"1"}


def test_sync_failures_match_the_error_rate_and_are_deterministic() -> None:
    def failures(seed: int) -> list[bool]:
        disk, failed = Disk(seed, "n1"), []
        disk.health = Health(error=0.2)
        for now in range(1000):
            try:
                disk.write(((b"a", b"1"),), now)
                failed.append(False)
            except DiskFault:
                failed.append(True)
        return failed

    assert sum(failures(1)) == pytest.approx(200, abs=40)
    assert failures(1) == failures(1) != failures(2)


def test_full_disk_rejects_writes_and_keeps_its_records() -> None:
    disk = Disk()
    disk.health = Health(capacity=10)
    disk.write(((b"a", b"1234"),), now=0)
    disk.write(((b"b", b"1234"),), now=0)
    with pytest.raises(DiskFault, match="full"):
        disk.write(((b"c", b""),), now=1)
    # Only the size after the whole transaction counts against the capacity.
    disk.write(((b"a", None), (b"c", b"1234")), now=2)
    assert disk.read(now=SECOND) == {b"b": b"1234", b"c": b"1234"}


def test_rot_flips_one_bit_in_each_selected_synced_value() -> None:
    disk = filled_disk()
    assert disk.rot(3, now=1) == []  # Nothing has been synced yet.
    rotten = disk.rot(3, now=SECOND)
    records = disk.read(now=SECOND)
    assert {key for key, value in records.items() if value != b"value"} == set(rotten)
    for key in rotten:
        flips = zip(records[key], b"value", strict=True)
        assert sum((actual ^ original).bit_count() for actual, original in flips) == 1
    again = filled_disk()
    again.rot(3, now=1)
    assert again.rot(3, now=SECOND) == rotten
    assert len(filled_disk(2).rot(3, now=SECOND)) == 2


def test_snapshot_is_a_point_in_time_copy_that_restores_to_any_disk() -> None:
    disk, other = filled_disk(2), filled_disk(3)
    snapshot = Snapshot(disk.read(now=1))
    disk.write(((b"later", b"1"),), now=2)
    for each in (disk, other):
        each.restore(snapshot)
        each.lose_power(now=3)
        assert each.read(now=3) == {b"000": b"value", b"001": b"value"}


@pytest.mark.parametrize("name", ["sync", "torn", "error", "capacity"])
@pytest.mark.parametrize("value", [-0.1, float("nan"), "1", None, True])
def test_invalid_disk_setting_is_rejected(name: str, value: Any) -> None:
    with pytest.raises(SimError, match=name):
        Health(**{name: value})
