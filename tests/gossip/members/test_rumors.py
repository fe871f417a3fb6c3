"""Tests for the transmit-limited queue of membership updates."""

from coterie.gossip.members.rumors import Rumors


def test_rumor_is_dropped_at_the_transmit_limit() -> None:
    rumors = Rumors(set())
    rumors.spread("a", b"a is alive")
    assert [rumors.take(100, 3) for _ in range(4)] == [[b"a is alive"]] * 3 + [[]]
    assert not rumors


def test_least_transmitted_rumors_are_sent_first() -> None:
    rumors = Rumors(set())
    for name in "abc":
        rumors.spread(name, name.encode())
    assert rumors.take(2, 9) == [b"a", b"b"]
    rumors.spread("d", b"d")
    assert rumors.take(2, 9) == [b"c", b"d"]
    assert rumors.take(4, 9) == [b"a", b"b", b"c", b"d"]


def test_newer_claim_replaces_the_rumor_and_resets_its_transmit_count() -> None:
    rumors = Rumors(set())
    rumors.spread("a", b"suspect")
    rumors.take(100, 2)
    rumors.spread("a", b"alive")
    assert len(rumors) == 1
    assert [rumors.take(100, 2) for _ in range(3)] == [[b"alive"], [b"alive"], []]


def test_oversized_rumor_waits_without_blocking_smaller_rumors() -> None:
    rumors = Rumors(set())
    rumors.spread("large", b"x" * 50)
    rumors.spread("small", b"y")
    assert rumors.take(-5, 1) == []
    assert rumors.take(49, 2) == [b"y"]
    assert len(rumors) == 2
    assert rumors.take(51, 2) == [b"x" * 50, b"y"]
    assert rumors.take(50, 2) == [b"x" * 50]
    assert not rumors


def test_no_rumor_starves_under_continuous_updates() -> None:
    rumors, sent = Rumors(set()), set[bytes]()
    for number in range(500):
        for fresh in range(2):
            name = f"{number:04}-{fresh}"
            rumors.spread(name, name.encode())
        sent.update(rumors.take(24, 4))
    assert len(sent) == 1000


def test_accusations_are_queued_per_accuser_until_the_suspect_refutes() -> None:
    rumors = Rumors(set())
    rumors.spread("a", b"from sue")
    rumors.add("a", "ann", b"from ann")
    rumors.add("a", "bob", b"from bob")
    assert rumors.take(100, 9) == [b"from sue", b"from ann", b"from bob"]
    rumors.add("a", "ann", b"newer from ann")
    assert rumors.take(100, 9) == [b"newer from ann", b"from sue", b"from bob"]
    rumors.spread("a", b"a is alive")
    assert [rumors.take(100, 2) for _ in range(3)] == [[b"a is alive"], [b"a is alive"], []]
    assert rumors.waiting == {}


def test_accusations_have_separate_transmit_counts() -> None:
    rumors = Rumors(set())
    rumors.spread("a", b"1")
    rumors.take(9, 2)
    rumors.add("a", "ann", b"2")
    assert rumors.take(9, 2) == [b"2", b"1"]
    assert rumors.take(9, 2) == [b"2"]
    assert rumors.waiting == {}
