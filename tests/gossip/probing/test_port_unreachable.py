"""Tests for matching ICMP port unreachable errors to probes, and for rejecting forged errors."""

from collections import Counter
from random import Random

import pytest

from coterie.gossip.member import Address, with_second_address
from coterie.gossip.probing import port_unreachable as module
from coterie.gossip.probing.port_unreachable import (
    MIN_QUOTED_BYTES,
    PortUnreachableMatcher,
    addresses_to_refuse,
)
from coterie.gossip.wire.envelope import JOIN_FORM, MAX_PLAIN, NONCE_BYTES, Sealer
from coterie.gossip.wire.messages import Ack, Probe, ProbeRequest
from tests.gossip.virtual_network import SECOND, WALL, Puppet, VirtualNetwork, claim

CHANNEL = Sealer(b"secret", Random(1).randbytes)


class Harness:
    """Wraps `PortUnreachableMatcher` and records the matched sequence numbers."""

    def __init__(self) -> None:
        self.drops: Counter[str] = Counter()
        self.matched: list[int] = []
        self.refusals = PortUnreachableMatcher(self.drops)

    def refused(self, quoted: bytes) -> None:
        probe = self.refusals.match_probe(quoted)
        if probe is not None:
            self.matched.append(probe)

    def probed(self, sequence: int, plain: bytes = b"a probe") -> bytes:
        datagram = CHANNEL.seal(plain)
        self.refusals.record_probe(datagram, sequence)
        return datagram


@pytest.fixture
def harness() -> Harness:
    return Harness()


def test_error_is_matched_to_the_probe_sequence_number(harness: Harness) -> None:
    first, second = harness.probed(1), harness.probed(2)
    harness.refused(second)
    harness.refused(first)
    assert harness.matched == [2, 1]
    assert harness.drops == {}


@pytest.mark.parametrize("size", [MIN_QUOTED_BYTES, MIN_QUOTED_BYTES + 1, 520])
def test_truncated_quote_matches(harness: Harness, size: int) -> None:
    datagram = harness.probed(1, bytes(MAX_PLAIN))
    harness.refused(datagram[:size])
    assert harness.matched == [1]


@pytest.mark.parametrize("size", [0, 1, len(JOIN_FORM) + NONCE_BYTES, MIN_QUOTED_BYTES - 1])
def test_quote_shorter_than_the_minimum_is_dropped(harness: Harness, size: int) -> None:
    datagram = harness.probed(1)
    harness.refused(datagram[:size])
    assert (harness.matched, harness.drops) == ([], {"refusal unknown": 1})


def test_every_quoted_byte_must_match(harness: Harness) -> None:
    datagram = harness.probed(1)
    for at in range(len(datagram)):
        corrupted = bytearray(datagram)
        corrupted[at] ^= 1
        harness.refused(bytes(corrupted))
    harness.refused(datagram + b"\0")
    assert (harness.matched, harness.drops) == ([], {"refusal unknown": len(datagram) + 1})
    harness.refused(datagram)
    assert harness.matched == [1]


def test_quote_with_only_a_correct_nonce_is_dropped(harness: Harness) -> None:
    datagram = harness.probed(1)
    guess = datagram[: len(JOIN_FORM) + NONCE_BYTES] + Random(2).randbytes(len(datagram))
    harness.refused(guess)
    harness.refused(guess[: len(datagram)])
    assert (harness.matched, harness.drops) == ([], {"refusal unknown": 2})


def test_probe_matches_only_once(harness: Harness) -> None:
    datagram = harness.probed(1)
    for _ in range(3):
        harness.refused(datagram)
    assert (harness.matched, harness.drops) == ([1], {"refusal unknown": 2})


def test_empty_quote_does_not_match_a_chunked_probe(harness: Harness) -> None:
    harness.refusals.record_probe(b"", 1)
    harness.refused(b"")
    assert (harness.matched, harness.drops) == ([], {"refusal unknown": 1})


def test_error_for_a_datagram_without_a_probe_is_dropped(harness: Harness) -> None:
    harness.probed(1)
    harness.refused(CHANNEL.seal(b"not a probe"))
    assert (harness.matched, harness.drops) == ([], {"refusal unknown": 1})


def test_recorded_probes_are_bounded_and_the_oldest_is_evicted(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "MAX_RECORDED_PROBES", 3)
    datagrams = [harness.probed(sequence) for sequence in range(5)]
    assert len(harness.refusals._sent) == 3
    for datagram in datagrams:
        harness.refused(datagram)
    assert harness.matched == [2, 3, 4]
    assert harness.drops == {"refusal unknown": 2}


# Complete peers.


def start_probe() -> tuple[VirtualNetwork, Puppet, Puppet, bytes, Probe]:
    """Run peer n0 with two friends until it sends a probe.

    Return the network, the probed friend, the remaining friend, the datagram and the probe.
    """
    net = VirtualNetwork()
    n0 = net.peer("n0")
    friends = [net.friend(n0, name) for name in ("a", "b")]
    for friend in friends:
        friend.acks_probes = False
    net.capturing = True
    while not (
        probes := [message for _, message in net.captured_messages() if isinstance(message, Probe)]
    ):
        net.wire.clear()
        net.run(0.01)
    target = next(friend for friend in friends if friend.name == probes[0].target)
    other = next(friend for friend in friends if friend is not target)
    sent = next(datagram for datagram in net.wire if datagram)
    other.take_received(Probe)
    return net, target, other, sent, probes[0]


def test_port_unreachable_starts_indirect_probes_immediately() -> None:
    net, _, other, datagram, probe = start_probe()
    n0 = net.peers["n0"]
    n0.report_port_unreachable(datagram, net.now)
    net.perform_effects(n0)
    net.run(0.01)
    assert other.take_received(ProbeRequest) == [ProbeRequest(probe.sequence, probe.target, WALL)]
    net.run(net.timing.probe_timeout / SECOND)
    assert other.take_received(ProbeRequest) == [], "the indirect probe was requested twice"
    assert n0.statistics().dropped == {}


def test_port_unreachable_alone_does_not_start_a_suspicion() -> None:
    """Simulate a different host that wrongly responds for the address of a live target."""
    net, target, _, datagram, probe = start_probe()
    n0 = net.peers["n0"]
    n0.report_port_unreachable(datagram, net.now)
    assert {member.state for member in n0.members()} == {"alive"}
    target.sends(n0, Ack(probe.sequence, b"\0" * 8, b"\0" * 8))
    # Keep responding, because an unresponsive relay would be probed and suspected.
    target.acks_probes = True
    net.run(1.5 * net.timing.probe_interval / SECOND)
    assert net.member_events("MemberSuspected", target.name) == []


def test_unmatched_error_is_counted_and_has_no_effect() -> None:
    net, _, other, datagram, _ = start_probe()
    n0 = net.peers["n0"]
    foreign = other.datagram(n0, b"x")
    for quoted in (b"", datagram[: MIN_QUOTED_BYTES - 1], datagram[:-1] + b"x", foreign):
        n0.report_port_unreachable(quoted, net.now)
    assert n0.effects() == []
    net.run(0.01)
    assert other.take_received(ProbeRequest) == []
    assert n0.statistics().dropped == {"refusal unknown": 4}


def test_errors_are_ignored_after_leaving() -> None:
    net, _, _, datagram, _ = start_probe()
    n0 = net.peers["n0"]
    net.leave(n0)
    net.run(30)
    assert n0.phase == "left"
    n0.report_port_unreachable(datagram, net.now)
    assert n0.effects() == []
    assert "refusal unknown" not in n0.statistics().dropped


def test_late_error_does_not_repeat_the_indirect_probes() -> None:
    """Deliver the error after the timeout has already triggered the indirect probes."""
    net, _, other, datagram, _ = start_probe()
    n0 = net.peers["n0"]
    net.run(1.01 * net.timing.probe_timeout / SECOND)
    assert len(other.take_received(ProbeRequest)) == 1
    n0.report_port_unreachable(datagram, net.now)
    assert n0.effects() == []


IPV4 = Address("10.0.0.2", 7847)
IPV6 = Address("fd00::2", 7847)
DATAGRAM = bytes(range(100))


@pytest.mark.parametrize(("first", "second"), [(IPV4, IPV6), (IPV6, IPV4)])
def test_probe_of_a_dual_stack_member_is_refused_only_by_both_addresses(first, second) -> None:
    unrefused = []
    matcher = PortUnreachableMatcher(Counter())
    matcher.on_partly_refused = lambda *refusal: unrefused.append(refusal)
    matcher.record_probe(DATAGRAM, 7, [IPV4, IPV6])
    # A local firewall also makes the send fail, and the driver then sends the datagram again.
    assert matcher.match_probe(DATAGRAM, first) is None
    assert matcher.match_probe(DATAGRAM, first) is None
    assert set(unrefused) == {(7, DATAGRAM, second)}
    assert matcher.match_probe(DATAGRAM, second) == 7


def test_single_stack_member_needs_only_the_refusal_in_its_own_family() -> None:
    target = claim("target", address=IPV6)
    target = target._replace(extensions=with_second_address(target.extensions, IPV4))
    matcher = PortUnreachableMatcher(Counter())
    matcher.record_probe(DATAGRAM, 7, addresses_to_refuse(claim("me"), target))
    assert matcher.match_probe(DATAGRAM, IPV6) is None
    assert matcher.match_probe(DATAGRAM, IPV4) == 7
