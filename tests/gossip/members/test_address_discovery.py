"""The address that a member announces: guessed, seen by others, configured; and two families."""

from __future__ import annotations

import pytest

from coterie.gossip import Address, Peer
from coterie.gossip.member import State, at_also, has_disk, second_address
from coterie.gossip.members.address_discovery import TOLD_AGAIN, AddressFrom
from coterie.gossip.wire.messages import Join, Seen
from tests.gossip.conversation import Conversation, accused, claim
from tests.gossip.frames import frame
from tests.gossip.table import LAN, LONG, Table

INSIDE = Address("172.17.0.2", 7847)
"""The address of every container, inside."""


def at(host: str) -> Address:
    return Address(host, 7847)


class Translated(Conversation):
    """A network in which a peer has the addresses in `real`, whatever it announces."""

    def __init__(self, **real: list[str]) -> None:
        super().__init__()
        self.real = {name: [at(host) for host in hosts] for name, hosts in real.items()}
        self._speaker = ""

    def start(self, name: str, announced: Address, *join: str, by: AddressFrom) -> Peer:
        peer = self.peer(name, address=announced, join=[at(host) for host in join], address_from=by)
        self._ends.pop(announced)
        self._ends |= dict.fromkeys(self.real[name], peer)
        self._plan_wake(peer)
        return peer

    def addresses(self) -> dict[str, set[str]]:
        """The hosts at which each peer is known, by any of them."""
        found: dict[str, set[str]] = {name: set() for name in self.peers}
        for peer in self.peers.values():
            for member in peer.members():
                found[member.name].add(member.address.host)
        return found

    def _perform(self, peer):
        self._speaker = peer.name
        super()._perform(peer)

    def _carry(self, transmit, source):
        """The sender is seen at its address of the family of the destination, if it has one."""
        ipv6 = ":" in transmit.destination.host
        for address in self.real.get(self._speaker, [source]):
            if (":" in address.host) == ipv6:
                super()._carry(transmit, address)

    def _plan_wake(self, peer):
        if peer.next_wake is not None:
            address = self.real[peer.name][0]
            self._plan(max(peer.next_wake, self.now), address, peer, address)


GUESS, SOCKET, CONFIGURATION = AddressFrom.GUESS, AddressFrom.SOCKET, AddressFrom.CONFIGURATION


@pytest.mark.parametrize("announced", [INSIDE, at("127.0.0.1")], ids=str)
def test_a_guessed_address_is_put_right_by_the_first_answer(announced: Address) -> None:
    talk = Translated(a=["10.9.0.1"], b=["10.9.0.2"], c=["10.9.0.3"])
    for name in "abc":
        others = {"10.9.0.1", "10.9.0.2", "10.9.0.3"} - {talk.real[name][0].host}
        talk.start(name, announced, *sorted(others), by=GUESS)
        talk.run(0.3)
    talk.run(1)
    assert talk.addresses() == {"a": {"10.9.0.1"}, "b": {"10.9.0.2"}, "c": {"10.9.0.3"}}
    talk.run(60)
    assert talk.settled()
    assert talk.told("MemberSuspected") == talk.told("MemberFailed") == []


def test_a_first_member_without_join_addresses_learns_its_own_from_those_that_call_it() -> None:
    talk = Translated(a=["10.9.0.1"], b=["10.9.0.2"])
    first = talk.start("a", at("127.0.0.1"), by=GUESS)
    talk.run(20)
    talk.start("b", at("10.9.0.2"), "10.9.0.1", by=SOCKET)
    talk.run(1)
    assert first.address == at("10.9.0.1")
    talk.run(30)
    assert talk.told("MemberSuspected") == []


def test_a_configured_address_stays_whatever_others_see() -> None:
    talk = Translated(a=["10.9.0.1", "10.9.0.11"], b=["10.9.0.2"], c=["10.9.0.3"])
    talk.start("b", at("10.9.0.2"), by=SOCKET)
    fixed = talk.start("a", at("10.9.0.11"), "10.9.0.2", by=CONFIGURATION)
    talk.start("c", at("10.9.0.3"), "10.9.0.2", by=SOCKET)
    talk.run(30)
    assert talk.settled()
    assert fixed.address == at("10.9.0.11")


def test_a_member_on_the_same_machine_does_not_move_us_to_loopback() -> None:
    talk = Conversation()
    peer = talk.peer("a", address=at("10.9.0.1"), address_from=GUESS)
    puppet = talk.friend(peer)
    puppet.says(peer, Seen("127.0.0.1", 7847))
    assert peer.address == at("10.9.0.1")
    puppet.says(peer, Seen("172.17.0.1", 45678))
    assert peer.address == at("10.9.0.1"), "nor does one behind a proxy that hides our address"
    puppet.says(peer, Seen("10.9.0.77", 7847))
    assert peer.address == at("10.9.0.77")
    puppet.says(peer, Seen("10.9.0.78", 7847))
    assert peer.address == at("10.9.0.77"), "one correction is enough"


def test_an_answer_at_another_port_brings_a_member_and_not_its_view_of_that_port() -> None:
    talk = Conversation()
    peer = talk.peer("a", address=INSIDE, address_from=GUESS)
    puppet = talk.puppet("b")
    for message in (Join(puppet.claim, 1), Seen("10.9.0.1", 45678)):
        peer.receive(puppet.sealed(frame(message)), puppet.address, talk.now, aside=True)
    talk._perform(peer)
    talk.run(0.01)
    assert [member.name for member in peer.members()] == ["a", "b"]
    assert peer.address == INSIDE
    assert puppet.heard(Join), "a call from the peer's own port brings the right address"


def test_members_of_both_families_reach_those_of_either() -> None:
    talk = Translated(both=["fd00:9::2", "10.9.0.2"], old=["10.9.0.1"], new=["fd00:9::3"])
    talk.start("both", at("fd00:9::2"), by=GUESS)
    talk.start("old", at("10.9.0.1"), "10.9.0.2", by=GUESS)
    talk.start("new", at("fd00:9::3"), "fd00:9::2", by=GUESS)
    talk.run(5)
    assert talk.views()["both"] == dict.fromkeys(("both", "new", "old"), "alive")
    talk.run(120)
    assert talk.told("MemberFailed") == []
    assert {str(view) for view in talk.views().values()} == {str(talk.views()["both"])}


def test_members_that_have_both_families_stay_with_the_one_they_announced() -> None:
    talk = Translated(a=["fd00:9::1", "10.9.0.1"], b=["fd00:9::2", "10.9.0.2"])
    talk.start("a", at("fd00:9::1"), by=GUESS)
    talk.start("b", at("fd00:9::2"), "10.9.0.1", "fd00:9::1", by=GUESS)
    talk.run(20)
    assert talk.addresses() == {"a": {"fd00:9::1"}, "b": {"fd00:9::2"}}
    assert talk.told("MemberSuspected") == []


def test_a_container_that_starts_again_does_not_take_its_own_past_for_a_rival() -> None:
    talk = Translated(a=["10.9.0.1"], b=["10.9.0.2"])
    talk.start("b", at("10.9.0.2"), by=SOCKET)
    talk.start("a", INSIDE, "10.9.0.2", by=GUESS)
    talk.run(5)
    talk.kill("a")
    talk.run(0.5)
    talk.start("a", INSIDE, "10.9.0.2", by=GUESS)
    talk.run(10)
    assert talk.settled()
    assert talk.addresses()["a"] == {"10.9.0.1"}
    assert talk.conflicts == []


def test_a_lost_correction_is_asked_for_again() -> None:
    talk = Conversation()
    peer = talk.peer("a", address=INSIDE, address_from=GUESS)
    puppet = talk.friend(peer)
    puppet.heard(Join)
    talk.run(0.6)
    assert len(puppet.heard(Join)) == 1
    talk._ends[at("10.9.0.1")] = peer
    puppet.says(peer, Seen("10.9.0.1", 7847))
    talk.run(3)
    told = [join.claim.address for join in puppet.heard(Join)]
    assert told == [at("10.9.0.1")] * (1 + TOLD_AGAIN)


# Members with an address of each family.


class Twofold(Translated):
    """A network in which members have two addresses, and some links carry one family alone."""

    def __init__(self, **real: list[str]) -> None:
        super().__init__(**real)
        self.broken: set[tuple[str, str, bool]] = set()
        """Sender, receiver, and whether IPv6 is what the link does not carry."""

    def begin(self, name: str, *join: str, one_family: bool = False) -> Peer:
        first, *second = self.real[name]
        peer = self.peer(
            name,
            address=first,
            join=[at(host) for host in join],
            second_address=second[0] if second else None,
            one_family=one_family,
        )
        self._ends |= dict.fromkeys(self.real[name], peer)
        self._plan_wake(peer)
        return peer

    def _carry(self, transmit, source):
        ipv6 = ":" in transmit.destination.host
        to = next((n for n, all_ in self.real.items() if transmit.destination in all_), "")
        if (self._speaker, to, ipv6) not in self.broken:
            super()._carry(transmit, source)


def test_a_second_address_is_part_of_a_signed_record() -> None:
    for second in (at("10.9.0.1"), at("fd00::1")):
        for before in (bytes(9), bytes(9) + b"d"):
            assert second_address(before + at_also(second) + b"later") == second
            assert has_disk(before + at_also(second)) == before.endswith(b"d")
    for more in (b"", bytes(9), bytes(9) + b"d", bytes(9) + b"6short", bytes(9) + b"4" + bytes(6)):
        assert second_address(more) is None


def test_an_address_is_that_of_the_member_which_runs_there() -> None:
    """Where containers come and go, the next one often has one of the addresses again."""
    table, where = Table(), at("10.9.0.1")
    former = claim("a", address=where, epoch=1, more=bytes(9) + at_also(at("fd00::1")))
    now = claim("b", address=where, epoch=2, more=bytes(9) + at_also(at("fd00::2")))
    table.hear(former, now)
    assert table.second_addresses == {where: at("fd00::2")}
    table.hear(accused(former, state=State.FAILED))
    assert table.second_addresses == {where: at("fd00::2")}
    table.wait(LONG)
    table.wait(LONG + LAN.reap_after)
    assert table.get("a") is None
    assert table.second_addresses == {where: at("fd00::2")}


def test_members_of_either_family_meet_one_that_has_both() -> None:
    talk = Twofold(both=["10.9.0.1", "fd00::1"], old=["10.9.0.2"], new=["fd00::3"])
    talk.begin("both")
    talk.begin("old", "10.9.0.1", one_family=True)
    talk.begin("new", "fd00::1", one_family=True)
    talk.run(30)
    assert talk.told("MemberFailed") == []
    both = talk.peers["new"].member("both")
    assert (both.address, both.second_address) == (at("10.9.0.1"), at("fd00::1"))


def test_a_member_is_reached_over_the_family_that_is_left() -> None:
    talk = Twofold(a=["10.9.0.1", "fd00::1"], b=["10.9.0.2", "fd00::2"])
    talk.begin("a")
    talk.begin("b", "10.9.0.1")
    talk.run(10)
    for gone in (False, True):  # first without IPv4, then without IPv6
        talk.broken = {("a", "b", gone), ("b", "a", gone)}
        talk.run(30)
        assert talk.settled()
        assert talk.told("MemberFailed") == []
