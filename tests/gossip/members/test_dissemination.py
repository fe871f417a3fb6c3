"""Tests for the timing of periodic and urgent gossip rounds."""

from typing import Any

from coterie.gossip import Address, Timing
from coterie.gossip.member import Claim, State
from coterie.gossip.members.dissemination import URGENT_INTERVAL_NS, URGENT_ROUNDS, Dissemination
from coterie.gossip.support.timers import Timers
from coterie.gossip.timing import MILLISECOND, SECOND
from tests.gossip.components import new_membership, peer_context
from tests.gossip.virtual_network import accused, address_of, claim, identity

TIMING = Timing.lan()


class Harness:
    """Drives `Dissemination` and records the destination of each datagram."""

    def __init__(self, *others: str) -> None:
        self.timers = Timers()
        self.sent: list[tuple[int, Address]] = []
        self.now = SECOND
        self.table = new_membership(claim("me"), identity("me"), TIMING, self.timers)
        outbox: Any = self
        self.dissemination = Dissemination(peer_context(self.table, TIMING, self.timers, outbox))
        for name in others:
            self.table.apply(claim(name, address=address_of(name)), 0, second_hand=True)

    def send(self, to: Claim) -> None:
        self.sent.append((self.now, to.address))
        self.table.rumors.take(10_000, 100)

    def add_member(self, name: str) -> None:
        """Queue a non-urgent rumor by adding a new member."""
        self.table.apply(claim(name, address=address_of(name)), self.now)
        self.dissemination.schedule(self.now)

    def accuse(self, name: str) -> None:
        """Queue an urgent rumor by accusing an existing member."""
        known = self.table.get(name)
        assert known is not None
        accuser = next(other.name for other in self.table.others() if other.name != name)
        self.table.apply(accused(known, accuser), self.now)
        self.dissemination.schedule(self.now)

    def gossip_at(self) -> int | None:
        entry = self.timers._live.get((Dissemination, "gossip"))
        return entry[0] if entry else None

    def fire(self) -> None:
        at = self.gossip_at()
        assert at is not None
        self.now = max(self.now, at)
        self.dissemination._timers.stop("gossip")
        self.dissemination._gossip(self.now)


def test_rumor_is_sent_to_random_members_after_the_gossip_interval() -> None:
    harness = Harness("a", "b", "c", "d", "e")
    harness.add_member("f")
    assert harness.gossip_at() == SECOND + TIMING.gossip_interval
    harness.fire()
    assert len({address for _, address in harness.sent}) == TIMING.gossip_fanout == 3


def test_new_rumor_does_not_postpone_the_scheduled_round() -> None:
    harness = Harness("a", "b")
    harness.add_member("c")
    harness.now += TIMING.gossip_interval // 2
    harness.add_member("d")
    assert harness.gossip_at() == SECOND + TIMING.gossip_interval


def test_suspicion_is_gossiped_immediately() -> None:
    harness = Harness("a", "b", "c")
    harness.add_member("d")
    harness.accuse("a")
    assert harness.gossip_at() == harness.now
    assert not harness.table.has_urgent_updates


def test_urgent_rounds_are_rate_limited() -> None:
    """Check that a flood of updates causes at most a single round per `URGENT_INTERVAL_NS`."""
    harness = Harness(*(f"m{number}" for number in range(20)))
    for number in range(20):
        harness.accuse(f"m{number}")
        if number == 0:
            harness.fire()
        else:
            assert harness.gossip_at() == SECOND + URGENT_INTERVAL_NS
        harness.now += URGENT_INTERVAL_NS // 40
    harness.fire()
    assert len({at for at, _ in harness.sent}) == 2
    assert URGENT_INTERVAL_NS >= 10 * MILLISECOND


def test_gossip_returns_to_the_regular_interval_after_the_urgent_rounds() -> None:
    harness = Harness("a", "b", "c")
    harness.accuse("a")
    for _ in range(1 + URGENT_ROUNDS):
        assert harness.gossip_at() == harness.now + (URGENT_INTERVAL_NS if harness.sent else 0)
        harness.fire()
    harness.dissemination.schedule(harness.now)
    assert harness.gossip_at() == harness.now + TIMING.gossip_interval


def test_nothing_is_sent_without_peers() -> None:
    harness = Harness()
    harness.table.rumors.spread("x", b"x")
    harness.table.has_urgent_updates = True
    harness.dissemination.schedule(harness.now)
    assert harness.gossip_at() is None
    harness.dissemination._gossip(harness.now)
    assert harness.sent == []


def test_all_live_peers_receive_gossip_if_fewer_than_the_fanout() -> None:
    harness = Harness("a", "b")
    harness.add_member("c")
    harness.table.apply(claim("c", state=State.LEFT), harness.now)
    harness.fire()
    assert sorted(address for _, address in harness.sent) == sorted(
        [address_of("a"), address_of("b")]
    )


def test_nothing_is_sent_without_rumors() -> None:
    harness = Harness("a", "b")
    harness.add_member("c")
    while harness.table.rumors:
        harness.table.rumors.take(10_000, 1)
    harness.fire()
    assert harness.sent == []
