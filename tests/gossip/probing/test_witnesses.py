"""Tests for witnesses, signed nacks, port unreachable errors and probes of suspects."""

from dataclasses import replace

import pytest

from coterie.gossip import Timing
from coterie.gossip.identity import is_accusation_signed
from coterie.gossip.member import State
from coterie.gossip.probing import prober as module
from coterie.gossip.wire.messages import NO_PROBE_SEQUENCE, Nack, ProbeRequest
from tests.gossip.prober_harness import NAMES, ORIGIN, TIMING, ProberHarness
from tests.gossip.virtual_network import SECOND, WALL, accused, address_of, claim, identity

# Acks and nacks.


def test_ack_counts_only_from_the_target_or_a_relay() -> None:
    harness = ProberHarness(*NAMES)
    target, relays = harness.run_to_indirect_probes()
    others = {*NAMES} - {target, *relays}
    for bystander in sorted(others):
        harness.ack(harness.probes[0][0], bystander)
    harness.run_until(harness.now + TIMING.probe_interval)
    assert harness.suspicion(target).accusers.keys() == {"me"}


def test_ack_from_a_different_epoch_is_ignored() -> None:
    """Check that an ack from a restarted process does not vouch for the probed process."""
    harness = ProberHarness("a")
    harness.ack(harness.run_to_first_probe(), "a", WALL + 1)
    harness.run_until(harness.now + TIMING.probe_interval)
    assert harness.states() == {State.SUSPECT}
    assert len(harness.membership.rtt) == 0


def test_relay_does_not_forward_an_ack_from_a_different_epoch() -> None:
    harness = ProberHarness("a")
    harness.prober.relay(ProbeRequest(77, "a", WALL), ORIGIN, 0)
    ((sequence, _),) = harness.probes
    assert harness.ack(sequence, "a", WALL + 1) is None
    assert harness.ack(sequence, "b") is None
    assert harness.ack(sequence, "a") == (ORIGIN, 77)


def test_probe_concludes_early_when_every_relay_has_sent_a_nack() -> None:
    """Unlike Lifeguard, the prober stops waiting once no relay can still forward an ack."""
    harness = ProberHarness(*NAMES)
    target, relays = harness.run_to_indirect_probes()
    for witness in relays[:-1]:
        harness.nack(witness, target)
    assert harness.states() == {State.ALIVE}
    harness.nack(relays[-1], target)
    assert harness.suspicion(target).accusers.keys() == {"me", *relays}
    # No nack was missed.
    assert harness.membership.health.score == 0


def test_nack_counts_only_with_the_signature_of_its_sender() -> None:
    harness = ProberHarness(*NAMES)
    target, relays = harness.run_to_indirect_probes()
    harness.nack(relays[0], target)
    stolen_proof = accused(claim(target, address=address_of(target)), relays[0]).proof
    for liar in relays[1:]:
        harness.prober.on_nack(Nack(harness.probes[0][0], 0, stolen_proof), liar, harness.now)
    assert harness.suspicion(target).accusers.keys() == {"me", relays[0]}
    assert harness.membership.unattributed == 2


def test_unsolicited_nack_is_ignored() -> None:
    harness = ProberHarness(*NAMES)
    target, relays = harness.run_to_indirect_probes()
    for other in sorted({*NAMES} - {*relays}):
        harness.nack(other, target)
        harness.nack(other, target, number=12345)
    assert harness.states() == {State.ALIVE}


def test_each_missed_nack_raises_the_local_health_score() -> None:
    """Lifeguard, IV.A: each missed nack raises the multiplier."""
    harness = ProberHarness(*NAMES)
    target, relays = harness.run_to_indirect_probes()
    harness.nack(relays[0], target)
    harness.run_until(harness.now + TIMING.probe_interval)
    assert harness.membership.health.score == len(relays) - 1 == 2


def test_local_health_multiplier_extends_the_probe_timeout() -> None:
    harness = ProberHarness(*NAMES)
    harness.membership.health.penalize(3)
    sequence = harness.run_to_first_probe()
    sent = harness.now
    harness.run_until(sent + 4 * TIMING.probe_timeout - SECOND // 50)
    assert harness.requests == []
    harness.run_until(sent + 4 * TIMING.probe_timeout)
    assert len(harness.requests) == 3
    harness.ack(sequence, harness.probes[0][1])
    assert harness.membership.health.score == 2


def test_probe_is_void_if_its_deadline_timer_fires_late() -> None:
    harness = ProberHarness(*NAMES)
    target, _ = harness.run_to_indirect_probes()
    harness.jump_to(harness.now + 5 * SECOND)
    assert harness.membership.suspicions.get(target) is None
    assert harness.membership.health.score >= 1


def test_probe_of_a_previous_epoch_causes_no_suspicion() -> None:
    harness = ProberHarness(*NAMES)
    target, _ = harness.run_to_indirect_probes()
    harness.membership.apply(claim(target, epoch=WALL + 1, address=address_of(target)), harness.now)
    harness.run_until(harness.now + SECOND // 2 - SECOND // 50)
    assert harness.membership.suspicions.get(target) is None


# Port unreachable errors.


def test_port_unreachable_starts_indirect_probes_once_without_a_suspicion() -> None:
    harness = ProberHarness(*NAMES)
    sequence = harness.run_to_first_probe()
    target = harness.probes[0][1]
    harness.port_unreachable(sequence)
    assert [message for _, message in harness.requests] == [
        ProbeRequest(sequence, target, WALL)
    ] * 3
    assert harness.states() == {State.ALIVE}
    harness.port_unreachable(sequence)
    assert len(harness.requests) == 3


def test_port_unreachable_at_several_witnesses_fails_the_target_immediately() -> None:
    harness = ProberHarness(*NAMES)
    harness.port_unreachable(harness.run_to_first_probe())
    target = harness.probes[0][1]
    by_address = {address_of(name): name for name in NAMES}
    for to, _ in list(harness.requests):
        harness.nack(by_address[to], target, refused=True)
    harness.run_until(harness.now)
    known = harness.membership.get(target)
    assert known is not None
    assert known.state is State.FAILED


def test_port_unreachable_is_ignored_when_disabled() -> None:
    harness = ProberHarness(*NAMES, timing=replace(TIMING, refusals=0))
    harness.port_unreachable(harness.run_to_first_probe())
    assert harness.requests == []


def test_relay_sends_a_nack_immediately_on_port_unreachable() -> None:
    harness = ProberHarness("a", "b")
    harness.prober.relay(ProbeRequest(77, "a", WALL), ORIGIN, 0)
    harness.port_unreachable(harness.probes[0][0])
    ((to, nack),) = harness.requests
    assert isinstance(nack, Nack)
    assert (to, nack.sequence, nack.refused) == (ORIGIN, 77, 1)
    accusation = accused(claim("a", address=address_of("a")), "me", refused=True)
    assert is_accusation_signed(accusation._replace(proof=nack.proof), identity("me").key)


# Acting as a relay.


def test_relay_sends_a_nack_after_80_percent_of_the_timeout() -> None:
    """Lifeguard specifies this fraction in section IV.A."""
    harness = ProberHarness("a", "b")
    harness.prober._timers.stop("probe")
    harness.prober.relay(ProbeRequest(77, "a", WALL), ORIGIN, 0)
    harness.run_until(TIMING.probe_timeout * 4 // 5 - 1)
    assert harness.requests == []
    harness.run_until(TIMING.probe_timeout * 4 // 5)
    ((to, nack),) = harness.requests
    assert isinstance(nack, Nack)
    assert (to, nack.sequence, nack.refused) == (ORIGIN, 77, 0)
    accusation = accused(claim("a", address=address_of("a")), "me")._replace(proof=nack.proof)
    assert is_accusation_signed(accusation, identity("me").key)
    assert harness.ack(harness.probes[0][0], "a") is None


def test_paused_relay_sends_no_nack() -> None:
    harness = ProberHarness("a", "b")
    harness.prober._timers.stop("probe")
    harness.prober.relay(ProbeRequest(77, "a", WALL), ORIGIN, 0)
    harness.jump_to(10 * SECOND)
    assert harness.requests == []
    assert harness.prober._relayed == {}


def test_relay_sends_no_nack_after_an_ack() -> None:
    harness = ProberHarness("a", "b")
    harness.prober._timers.stop("probe")
    harness.prober.relay(ProbeRequest(77, "a", WALL), ORIGIN, 0)
    harness.ack(harness.probes[0][0], "a")
    harness.run_until(2 * SECOND)
    assert harness.requests == []


def test_relay_responds_with_the_leave_claim_instead_of_probing() -> None:
    harness = ProberHarness("a", "b")
    harness.membership.apply(claim("a", state=State.LEFT), 0)
    harness.prober.relay(ProbeRequest(77, "a", WALL), ORIGIN, 0)
    assert harness.probes == []
    assert harness.sent_claims == [(ORIGIN, claim("a", state=State.LEFT))]


# Probes of suspects.


def start_suspicion(harness: ProberHarness) -> str:
    """Have every relay nack the first probe, and return the name of the resulting suspect."""
    target, relays = harness.run_to_indirect_probes()
    harness.probes = harness.probes[:1]
    for witness in relays:
        harness.nack(witness, target)
    return target


def test_suspect_is_probed_repeatedly_until_it_refutes() -> None:
    harness = ProberHarness(*NAMES)
    target = start_suspicion(harness)
    for _ in range(3):
        before = len([1 for _, name in harness.probes if name == target])
        harness.run_until(harness.now + 2 * TIMING.gossip_interval)
        assert len([1 for _, name in harness.probes if name == target]) > before
    refutation = claim(target, incarnation=1, address=address_of(target))
    harness.membership.apply(refutation, harness.now)
    harness.run_until(harness.now + TIMING.probe_interval)
    assert ("suspect", target) not in harness.prober._timers


def test_accuser_recruits_new_witnesses_and_sends_them_the_accusation() -> None:
    harness = ProberHarness(*NAMES)
    target, relays = harness.run_to_indirect_probes()
    harness.run_until(harness.now + TIMING.probe_interval // 2)
    suspicion = harness.suspicion(target)
    assert suspicion.accusers.keys() == {"me"}
    requests = [(to, m) for to, m in harness.requests[len(relays) :] if isinstance(m, ProbeRequest)]
    assert {m.target for _, m in requests} == {target}
    assert len(requests) == TIMING.witnesses
    assert {about.state for _, about in harness.sent_claims} == {State.SUSPECT}
    to, request = requests[0]
    witness = next(name for name in NAMES if address_of(name) == to)
    harness.nack(witness, target, number=request.sequence)
    assert suspicion.accusers.keys() == {"me", witness}


def test_witnesses_are_recruited_while_one_confirmation_is_missing() -> None:
    harness = ProberHarness(*NAMES)
    target, relays = harness.run_to_indirect_probes()
    for witness in relays[: TIMING.confirmations - 1]:
        harness.nack(witness, target)
    harness.requests.clear()
    harness.run_until(harness.now + TIMING.probe_interval // 2)
    assert len(harness.suspicion(target).accusers) == TIMING.confirmations
    assert {request.target for _, request in harness.requests} == {target}


def test_no_witnesses_are_recruited_once_there_are_enough_confirmations() -> None:
    harness = ProberHarness(*NAMES)
    start_suspicion(harness)
    request_count = len(harness.requests)
    harness.run_until(harness.now + TIMING.gossip_interval)
    assert len(harness.requests) == request_count


def test_plain_swim_neither_counts_nacks_nor_reprobes_suspects() -> None:
    harness = ProberHarness(*NAMES, timing=Timing.swim())
    target, relays = harness.run_to_indirect_probes()
    for witness in relays:
        harness.nack(witness, target)
    assert harness.states() == {State.ALIVE}
    harness.run_until(harness.now + SECOND)
    assert harness.suspicion(target).accusers.keys() == {"me"}
    assert ("suspect", target) not in harness.prober._timers


def test_tracked_suspect_probes_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_SUSPECT_PROBES", 3)
    harness = ProberHarness(*NAMES)
    start_suspicion(harness)
    harness.run_until(harness.now + SECOND)
    assert len(harness.prober._suspect_probes) <= 3


def test_relay_never_signs_an_accusation_against_itself() -> None:
    """Ask the relay to probe itself, in an attempt to obtain a signed accusation.

    Together with the requester's own accusation, the signature would get the relay declared failed.
    """
    harness = ProberHarness("a", "b")
    harness.prober._timers.stop("probe")
    harness.prober.relay(ProbeRequest(77, "me", WALL), ORIGIN, 0)
    harness.run_until(10**9)
    for _, message in harness.requests:
        assert isinstance(message, Nack)
        accusation = accused(claim("me"), "me")._replace(proof=message.proof)
        assert not is_accusation_signed(accusation, identity("me").key)


@pytest.mark.parametrize("has_refuted", [False, True])
def test_suspect_is_asked_for_its_refutation_before_a_deferred_failure(has_refuted):
    harness = ProberHarness("a", "b")
    alive = claim("a", address=address_of("a"))
    harness.membership.apply(accused(alive, "b", state=State.FAILED), 0)
    if has_refuted:
        harness.membership.apply(claim("a", address=address_of("a"), incarnation=1), 0)
    request = (address_of("a"), ProbeRequest(NO_PROBE_SEQUENCE, "a", alive.epoch))
    harness.run_until(TIMING.probe_interval // 2 - 1)
    assert request not in harness.requests
    harness.run_until(TIMING.probe_interval // 2)
    assert (request in harness.requests) is not has_refuted
