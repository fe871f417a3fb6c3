"""The records that a member persists and recovers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import CrdtError, HybridClock, Store
from coterie.crdt.types.orset import ORSet
from coterie.gossip import Address, persistence
from coterie.gossip.member import Claim, Recipient, State
from coterie.gossip.persistence import Persistence
from tests.gossip.virtual_network import claim


def store(name: str = "replica") -> Store:
    return Store(name, HybridClock(lambda: 10**18))


def bob(address: str = "10.0.0.2:7847", state: State = State.ALIVE) -> Claim:
    return claim("bob", address=Address.parse(address), state=state)


def entropy(count: int) -> bytes:
    return bytes(range(count))


def saved(records: Persistence, of: Store | None = None) -> dict[bytes, bytes | None]:
    return dict(
        record for effect in records.take_effects(of or store()) for record in effect.records
    )


def test_first_run_generates_and_saves_a_key_and_an_epoch() -> None:
    records = Persistence({})
    assert records.identity(entropy) == entropy(32)
    assert records.next_epoch(1000, bytes) == 1000
    disk = saved(records)
    assert set(disk.values()) == {entropy(32), (1000).to_bytes(8, "big")}
    assert saved(records) == {}


def test_restart_keeps_the_key_and_raises_the_epoch_even_if_the_clock_went_back() -> None:
    first = Persistence({})
    first.identity(entropy)
    first.next_epoch(1000, bytes)
    disk = {key: value for key, value in saved(first).items() if value is not None}
    restarted = Persistence(disk)
    assert restarted.identity(lambda _: pytest.fail("a new key was made")) == entropy(32)
    assert restarted.next_epoch(500, bytes) == 1001
    assert Persistence(disk).next_epoch(500, lambda size: bytes(size - 1) + b"\x09") == 1010
    assert Persistence(disk).next_epoch(5000, bytes) == 5000


def test_clock_centuries_ahead_does_not_exhaust_the_epochs():
    disk = {}
    for year in (2150, 2300, 2500):
        ahead = Persistence(disk)
        ahead.next_epoch((year - 1970) * 365 * 86400 * 10**9, bytes)
        disk = dict(ahead.pending)
    assert Persistence(disk).next_epoch(5000, bytes) == 5000


def test_given_key_seed_is_used_only_on_the_first_run() -> None:
    records = Persistence({})
    assert records.identity(entropy, b"k" * 32) == b"k" * 32
    disk = {key: value for key, value in saved(records).items() if value is not None}
    assert Persistence(disk).identity(entropy, b"other" * 7) == b"k" * 32


def test_member_address_is_saved_until_the_member_is_forgotten() -> None:
    records = Persistence({})
    records.save_member(bob())
    disk = {key: value for key, value in saved(records).items() if value is not None}
    assert list(Persistence(disk).known_members()) == [
        Recipient(Address("10.0.0.2", 7847), bob().name)
    ]
    records.save_member(bob("[::1]:1"))
    records.forget(bob().name)
    assert list(saved(records).values()) == [None, None]


def test_claim_is_retained_after_a_member_leaves() -> None:
    records = Persistence({})
    records.save_member(bob())
    disk = {key: value for key, value in saved(records).items() if value is not None}
    assert Persistence(disk).known_claims() == [bob()]
    records.save_departure(bob(state=State.LEFT))
    gone = {key: value for key, value in saved(records).items() if value is not None}
    assert Persistence(gone).known_claims() == [bob(state=State.LEFT)]
    assert list(Persistence(gone).known_names()) == []
    # An older release, which ignores claim records, has seen Bob rejoin.
    assert Persistence(disk | gone).known_claims() == []


def test_members_that_left_are_evicted_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(persistence, "MAX_MEMBERS", 3)
    records = Persistence({})
    for number in range(5):
        records.save_departure(claim(f"a{number}", state=State.LEFT))
    records.save_member(bob())
    disk = {key: value for key, value in saved(records).items() if value is not None}
    restarted = Persistence(disk)
    assert [known.name for known in restarted.known_claims()] == ["bob", "a0", "a1"]
    assert list(saved(restarted).values()) == [None] * 3


@pytest.mark.parametrize(
    ("directory", "name"),
    [
        ({}, ""),
        ({b"w1": b"web"}, "web"),
        ({b"w1": b"web", b"n": b"web-2"}, "web-2"),
        ({b"w1": b"web", b"w2": b"db"}, ""),
        ({b"n": b" \xff"}, ""),
    ],
)
def test_name_is_recovered_from_the_records_of_older_releases(
    directory: dict[bytes, bytes], name: str
) -> None:
    assert Persistence(directory).former_name() == name


def test_rename_reassigns_previous_replicas_and_a_clone_forgets_them() -> None:
    records = Persistence({b"w1": b"web", b"w2": b"db"})
    records.begin_replica("3", "web")
    records.rename("web-2")
    disk = {b"w1": b"web", b"w2": b"db"} | saved(records)
    restarted = Persistence({key: value for key, value in disk.items() if value is not None})
    assert restarted.former_replicas() == {"1": "web-2", "2": "db", "3": "web-2"}
    assert restarted.former_name() == "web-2"
    assert restarted.reset_identity(entropy) == entropy(32)
    assert saved(restarted) == {b"i": entropy(32), b"w1": None, b"w2": None, b"w3": None}


def test_data_records_are_released_after_loading() -> None:
    first = store()
    first.open("s", ORSet).add("x")
    records = Persistence({})
    records.save_member(bob())
    restarted = Persistence({k: v for k, v in saved(records, first).items() if v is not None})
    restarted.load_into(store("another"))
    # Only Bob's address and claim records remain.
    assert len(restarted.recovered) == 2
    assert list(restarted.known_names()) == ["bob"]


def test_data_is_recovered_under_a_new_replica() -> None:
    records, first = Persistence({}), store("first")
    first.open("s", ORSet).add("x")
    disk = {key: value for key, value in saved(records, first).items() if value is not None}
    second = store("second")
    Persistence(disk).load_into(second)
    second.check()
    assert second.open("s", ORSet).value == {"x"}
    assert second.digest() == first.digest()
    second.open("s", ORSet).add("y")
    assert second.context.last("first") == 1
    assert second.context.last("second") == 1


def test_records_do_not_accumulate_without_a_disk() -> None:
    records, data = Persistence(None), store()
    records.identity(entropy)
    records.next_epoch(1, bytes)
    records.save_member(bob())
    data.open("s", ORSet).add("x")
    assert records.take_effects(data) == []
    assert data.take_records() == []
    assert records.pending == []


@given(st.dictionaries(st.binary(min_size=1, max_size=6), st.binary(max_size=12), max_size=6))
def test_corrupt_records_raise_only_crdt_error(disk: dict[bytes, bytes]) -> None:
    records = Persistence(disk)
    try:
        records.identity(entropy)
        records.next_epoch(1, bytes)
        list(records.known_members())
        records.known_claims()
        records.load_into(store())
    except CrdtError:
        return
