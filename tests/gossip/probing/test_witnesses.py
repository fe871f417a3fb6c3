"""Tests for witnesses, signed nacks, port unreachable errors and probes of suspects."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coterie.gossip import Timing
from coterie.gossip.identity import is_proven
from coterie.gossip.member import State
from coterie.gossip.probing import prober as module
from coterie.gossip.wire.messages import Nack, ProbeRequest
from tests.gossip.conversation import SECOND, WALL, accused, claim, identity, where
from tests.gossip.script import NAMES, ORIGIN, TIMING, ProberHarness

# Acks and nacks.


def test_ack_counts_only_from_the_target_or_a_relay() -> None:
    script = ProberHarness(*NAMES)
    target, relays = script.to_indirect()
    others = {*NAMES} - {target, *relays}
    for bystander in sorted(others):
        script.answer(script.probes[0][0], bystander)
    script.wait(script.now + TIMING.probe_interval)
    assert script.suspicion(target).accusers.keys() == {"me"}


def test_ack_from_a_different_epoch_is_ignored() -> None:
    """Check that an ack from a restarted process does not vouch for the probed process."""
    script = ProberHarness("a")
    script.answer(script.to_first_probe(), "a", WALL + 1)
    script.wait(script.now + TIMING.probe_interval)
    assert script.states() == {State.SUSPECT}
    assert len(script.membership.rtt) == 0


def test_relay_does_not_forward_an_ack_from_a_different_epoch() -> None:
    script = ProberHarness("a")
    script.prober.relay(ProbeRequest(77, "a", WALL), ORIGIN, 0)
    ((sequence, _),) = script.probes
    assert script.answer(sequence, "a", WALL + 1) is None
    assert script.answer(sequence, "b") is None
    assert script.answer(sequence, "a") == (ORIGIN, 77)


def test_probe_concludes_early_when_every_relay_has_sent_a_nack() -> None:
    """Unlike Lifeguard, the prober stops waiting once no relay can still forward an ack."""
    script = ProberHarness(*NAMES)
    target, relays = script.to_indirect()
    for witness in relays[:-1]:
        script.nack(witness, target)
    assert script.states() == {State.ALIVE}
    script.nack(relays[-1], target)
    assert script.suspicion(target).accusers.keys() == {"me", *relays}
    # No nack was missed.
    assert script.membership.health.score == 0


def test_nack_counts_only_with_the_signature_of_its_sender() -> None:
    script = ProberHarness(*NAMES)
    target, relays = script.to_indirect()
    script.nack(relays[0], target)
    stolen_proof = accused(claim(target, address=where(target)), relays[0]).proof
    for liar in relays[1:]:
        script.prober.on_nack(Nack(script.probes[0][0], 0, stolen_proof), liar, script.now)
    assert script.suspicion(target).accusers.keys() == {"me", relays[0]}
    assert script.membership.unattributed == 2


def test_unsolicited_nack_is_ignored() -> None:
    script = ProberHarness(*NAMES)
    target, relays = script.to_indirect()
    for other in sorted({*NAMES} - {*relays}):
        script.nack(other, target)
        script.nack(other, target, number=12345)
    assert script.states() == {State.ALIVE}


def test_each_missed_nack_raises_the_local_health_score() -> None:
    """Lifeguard, IV.A: each missed nack raises the multiplier."""
    script = ProberHarness(*NAMES)
    target, relays = script.to_indirect()
    script.nack(relays[0], target)
    script.wait(script.now + TIMING.probe_interval)
    assert script.membership.health.score == len(relays) - 1 == 2


def test_local_health_multiplier_extends_the_probe_timeout() -> None:
    script = ProberHarness(*NAMES)
    script.membership.health.penalize(3)
    sequence = script.to_first_probe()
    sent = script.now
    script.wait(sent + 4 * TIMING.probe_timeout - SECOND // 50)
    assert script.requests == []
    script.wait(sent + 4 * TIMING.probe_timeout)
    assert len(script.requests) == 3
    script.answer(sequence, script.probes[0][1])
    assert script.membership.health.score == 2


def test_probe_is_void_if_its_deadline_timer_fires_late() -> None:
    script = ProberHarness(*NAMES)
    target, _ = script.to_indirect()
    script.oversleep(script.now + 5 * SECOND)
    assert script.membership.suspicions.get(target) is None
    assert script.membership.health.score >= 1


def test_probe_of_a_previous_epoch_causes_no_suspicion() -> None:
    script = ProberHarness(*NAMES)
    target, _ = script.to_indirect()
    script.membership.apply(claim(target, epoch=WALL + 1, address=where(target)), script.now)
    script.wait(script.now + SECOND // 2 - SECOND // 50)
    assert script.membership.suspicions.get(target) is None


# Port unreachable errors.


def test_port_unreachable_starts_indirect_probes_once_without_a_suspicion() -> None:
    script = ProberHarness(*NAMES)
    sequence = script.to_first_probe()
    target = script.probes[0][1]
    script.refuse(sequence)
    assert [message for _, message in script.requests] == [ProbeRequest(sequence, target, WALL)] * 3
    assert script.states() == {State.ALIVE}
    script.refuse(sequence)
    assert len(script.requests) == 3


def test_port_unreachable_at_several_witnesses_fails_the_target_immediately() -> None:
    script = ProberHarness(*NAMES)
    script.refuse(script.to_first_probe())
    target = script.probes[0][1]
    by_address = {where(name): name for name in NAMES}
    for to, _ in list(script.requests):
        script.nack(by_address[to], target, refused=True)
    script.wait(script.now)
    known = script.membership.get(target)
    assert known is not None
    assert known.state is State.FAILED


def test_port_unreachable_is_ignored_when_disabled() -> None:
    script = ProberHarness(*NAMES, timing=replace(TIMING, refusals=0))
    script.refuse(script.to_first_probe())
    assert script.requests == []


def test_relay_sends_a_nack_immediately_on_port_unreachable() -> None:
    script = ProberHarness("a", "b")
    script.prober.relay(ProbeRequest(77, "a", WALL), ORIGIN, 0)
    script.refuse(script.probes[0][0])
    ((to, nack),) = script.requests
    assert isinstance(nack, Nack)
    assert (to, nack.sequence, nack.refused) == (ORIGIN, 77, 1)
    accusation = accused(claim("a", address=where("a")), "me", refused=True)
    assert is_proven(accusation._replace(proof=nack.proof), identity("me").key)


# Acting as a relay.


def test_relay_sends_a_nack_after_80_percent_of_the_timeout() -> None:
    """Lifeguard specifies this fraction in section IV.A."""
    script = ProberHarness("a", "b")
    script.prober._timers.stop("probe")
    script.prober.relay(ProbeRequest(77, "a", WALL), ORIGIN, 0)
    script.wait(TIMING.probe_timeout * 4 // 5 - 1)
    assert script.requests == []
    script.wait(TIMING.probe_timeout * 4 // 5)
    ((to, nack),) = script.requests
    assert isinstance(nack, Nack)
    assert (to, nack.sequence, nack.refused) == (ORIGIN, 77, 0)
    accusation = accused(claim("a", address=where("a")), "me")._replace(proof=nack.proof)
    assert is_proven(accusation, identity("me").key)
    assert script.answer(script.probes[0][0], "a") is None


def test_paused_relay_sends_no_nack() -> None:
    script = ProberHarness("a", "b")
    script.prober._timers.stop("probe")
    script.prober.relay(ProbeRequest(77, "a", WALL), ORIGIN, 0)
    script.oversleep(10 * SECOND)
    assert script.requests == []
    assert script.prober._relayed == {}


def test_relay_sends_no_nack_after_an_ack() -> None:
    script = ProberHarness("a", "b")
    script.prober._timers.stop("probe")
    script.prober.relay(ProbeRequest(77, "a", WALL), ORIGIN, 0)
    script.answer(script.probes[0][0], "a")
    script.wait(2 * SECOND)
    assert script.requests == []


def test_relay_responds_with_the_leave_claim_instead_of_probing() -> None:
    script = ProberHarness("a", "b")
    script.membership.apply(claim("a", state=State.LEFT), 0)
    script.prober.relay(ProbeRequest(77, "a", WALL), ORIGIN, 0)
    assert script.probes == []
    assert script.told == [(ORIGIN, claim("a", state=State.LEFT))]


# Probes of suspects.


def start_suspicion(script: ProberHarness) -> str:
    """Have every relay nack the first probe, and return the name of the resulting suspect."""
    target, relays = script.to_indirect()
    script.probes = script.probes[:1]
    for witness in relays:
        script.nack(witness, target)
    return target


def test_suspect_is_probed_repeatedly_until_it_refutes() -> None:
    script = ProberHarness(*NAMES)
    target = start_suspicion(script)
    for _ in range(3):
        before = len([1 for _, name in script.probes if name == target])
        script.wait(script.now + 2 * TIMING.gossip_interval)
        assert len([1 for _, name in script.probes if name == target]) > before
    refutation = claim(target, incarnation=1, address=where(target))
    script.membership.apply(refutation, script.now)
    script.wait(script.now + TIMING.probe_interval)
    assert ("suspect", target) not in script.prober._timers


def test_accuser_recruits_new_witnesses_and_sends_them_the_accusation() -> None:
    script = ProberHarness(*NAMES)
    target, relays = script.to_indirect()
    script.wait(script.now + TIMING.probe_interval // 2)
    suspicion = script.suspicion(target)
    assert suspicion.accusers.keys() == {"me"}
    requests = [(to, m) for to, m in script.requests[len(relays) :] if isinstance(m, ProbeRequest)]
    assert {m.target for _, m in requests} == {target}
    assert len(requests) == TIMING.witnesses
    assert {about.state for _, about in script.told} == {State.SUSPECT}
    to, request = requests[0]
    witness = next(name for name in NAMES if where(name) == to)
    script.nack(witness, target, number=request.sequence)
    assert suspicion.accusers.keys() == {"me", witness}


def test_no_witnesses_are_recruited_once_there_are_enough_confirmations() -> None:
    script = ProberHarness(*NAMES)
    start_suspicion(script)
    request_count = len(script.requests)
    script.wait(script.now + TIMING.gossip_interval)
    assert len(script.requests) == request_count


def test_plain_swim_neither_counts_nacks_nor_reprobes_suspects() -> None:
    script = ProberHarness(*NAMES, timing=Timing.swim())
    target, relays = script.to_indirect()
    for witness in relays:
        script.nack(witness, target)
    assert script.states() == {State.ALIVE}
    script.wait(script.now + SECOND)
    assert script.suspicion(target).accusers.keys() == {"me"}
    assert ("suspect", target) not in script.prober._timers


def test_tracked_suspect_probes_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_SUSPECT_PROBES", 3)
    script = ProberHarness(*NAMES)
    start_suspicion(script)
    script.wait(script.now + SECOND)
    assert len(script.prober._suspect_probes) <= 3


def test_relay_never_signs_an_accusation_against_itself() -> None:
    """Ask the relay to probe itself, in an attempt to obtain a signed accusation.

    Together with the requester's own accusation, the signature would get the relay declared failed.
    """
    script = ProberHarness("a", "b")
    script.prober._timers.stop("probe")
    script.prober.relay(ProbeRequest(77, "me", WALL), ORIGIN, 0)
    script.wait(10**9)
    for _, message in script.requests:
        assert isinstance(message, Nack)
        accusation = accused(claim("me"), "me")._replace(proof=message.proof)
        assert not is_proven(accusation, identity("me").key)
