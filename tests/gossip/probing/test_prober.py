"""Tests for direct probes, indirect probes and challenges over conflicting names."""

import pytest

from coterie.gossip.latency.rtt import LATENCY_SAMPLES
from coterie.gossip.member import State
from coterie.gossip.probing import prober as module
from coterie.gossip.wire.messages import ProbeRequest
from tests.gossip.prober_harness import NAMES, ORIGIN, TIMING, ProberHarness
from tests.gossip.virtual_network import SECOND, WALL, address_of, claim


def outcomes(harness: ProberHarness) -> dict[str, int]:
    """Return the nonzero probe counts, by outcome."""
    return {outcome: count for outcome, count in harness.prober.outcomes.items() if count}


def test_prober_probes_each_member_once_per_pass() -> None:
    names = [f"m{i}" for i in range(7)]
    harness = ProberHarness(*names)
    for count in range(1, 22):
        while len(harness.probes) < count:
            harness.run_until(harness.now + TIMING.probe_timeout // 2)
        harness.ack(*harness.probes[-1])
    targets = [name for _, name in harness.probes]
    rounds = [targets[at : at + 7] for at in (0, 7, 14)]
    assert [sorted(each) for each in rounds] == [names] * 3
    assert len({sequence for sequence, _ in harness.probes}) == 21
    assert harness.requests == []


def test_prober_limits_pending_probes_on_a_congested_link() -> None:
    harness = ProberHarness("a")
    for _ in range(LATENCY_SAMPLES):
        harness.membership.rtt.record("a", 100 * TIMING.probe_interval)
    harness.run_until(100 * TIMING.probe_interval)
    assert len(harness.probes) == module.MAX_EXTRA_PROBES + 1
    harness.ack(*harness.probes[0])
    harness.run_until(105 * TIMING.probe_interval)
    assert len(harness.probes) == module.MAX_EXTRA_PROBES + 2


def test_prober_keeps_running_without_peers() -> None:
    harness = ProberHarness()
    harness.run_until(10 * SECOND)
    assert harness.probes == []
    assert harness.timers.next is not None
    harness.membership.apply(claim("late"), harness.now)
    harness.run_until(12 * SECOND)
    assert {name for _, name in harness.probes} == {"late"}


def test_departed_members_are_not_probed() -> None:
    harness = ProberHarness("a", "b")
    harness.membership.apply(claim("a", state=State.LEFT), 0)
    harness.run_until(5 * SECOND)
    assert {name for _, name in harness.probes} == {"b"}


@pytest.mark.parametrize(("epoch", "expected"), [(WALL, {"a": False}), (WALL + 1, {})])
def test_unanswered_probe_is_not_held_against_a_restarted_member(epoch, expected) -> None:
    harness = ProberHarness("a")
    harness.run_to_first_probe()
    harness.membership.apply(claim("a", epoch=epoch), harness.now)
    while "unanswered" not in outcomes(harness):
        harness.run_until(harness.timers.next)
    assert harness.prober.failed_probes() == expected


def test_direct_ack_yields_an_rtt_sample_and_no_indirect_probes() -> None:
    harness = ProberHarness("a", "b", "c")
    sequence = harness.run_to_first_probe()
    target = harness.probes[0][1]
    harness.run_until(harness.now + SECOND // 5)
    harness.ack(sequence, target)
    harness.run_until(harness.now + TIMING.probe_timeout)
    assert harness.requests == []
    assert harness.membership.rtt.seconds(target) == pytest.approx(0.2, abs=0.011)
    assert outcomes(harness) == {"answered": 1}


def test_missing_ack_triggers_indirect_probes_and_then_a_suspicion() -> None:
    harness = ProberHarness("a", "b", "c", "d", "e")
    sequence = harness.run_to_first_probe()
    target = harness.probes[0][1]
    sent = harness.now
    harness.run_until(sent + TIMING.probe_timeout)
    relays = {address for address, _ in harness.requests}
    assert [message for _, message in harness.requests] == [
        ProbeRequest(sequence, target, WALL)
    ] * 3
    assert len(relays) == 3
    assert address_of(target) not in relays
    assert harness.states() == {State.ALIVE}
    # The direct probe is retried along with the indirect probes.
    assert harness.probes[1][1] == target
    harness.run_until(sent + TIMING.probe_interval)
    suspect = harness.membership.get(target)
    assert suspect is not None
    assert (suspect.state, suspect.accuser) == (State.SUSPECT, "me")
    assert outcomes(harness) == {"unanswered": 1}
    assert harness.membership.suspicions.total_opened == 1


def test_indirect_ack_prevents_a_suspicion_and_yields_no_rtt_sample() -> None:
    harness = ProberHarness("a", "b")
    sequence = harness.run_to_first_probe()
    harness.run_until(harness.now + TIMING.probe_timeout)
    witness = "b" if harness.probes[0][1] == "a" else "a"
    harness.ack(sequence, witness)
    harness.run_until(harness.now + TIMING.probe_interval // 2 - SECOND // 10)
    assert harness.states() == {State.ALIVE}
    assert len(harness.membership.rtt) == 0
    assert outcomes(harness) == {"indirect": 1}


@pytest.mark.parametrize("wrong", [0, -1, 1])
def test_ack_with_the_wrong_sequence_number_is_ignored(wrong: int) -> None:
    harness = ProberHarness("a")
    sequence = harness.run_to_first_probe()
    assert harness.ack(sequence + wrong if wrong else 0, "a") is None
    harness.run_until(harness.now + TIMING.probe_interval)
    assert harness.states() == {State.SUSPECT}


def test_paused_prober_does_not_accuse_the_target() -> None:
    """Lifeguard's premise is that a missing ack may be the fault of the local member."""
    harness = ProberHarness("a", "b")
    harness.run_to_first_probe()
    harness.jump_to(harness.now + 30 * SECOND)
    assert harness.states() == {State.ALIVE}
    assert harness.membership.health.score >= 1
    # The prober moves on to the next member.
    assert harness.probes[-1][1] != harness.probes[0][1]
    assert outcomes(harness) == {"void": 1}


def test_relay_forwards_the_ack_to_the_requester_once() -> None:
    harness = ProberHarness("a")
    harness.prober.relay(ProbeRequest(77, "a", WALL), ORIGIN, 0)
    ((sequence, target),) = harness.probes
    assert target == "a"
    assert sequence != 77
    assert harness.ack(sequence, "a") == (ORIGIN, 77)
    assert harness.ack(sequence, "a") is None


def test_relay_does_not_probe_an_unknown_member() -> None:
    harness = ProberHarness("a")
    harness.prober.relay(ProbeRequest(77, "stranger", WALL), ORIGIN, 0)
    assert harness.probes == []


def test_relayed_probes_are_bounded_and_the_oldest_is_evicted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "MAX_RELAYED_PROBES", 3)
    harness = ProberHarness("a")
    for number in range(1, 6):
        harness.prober.relay(ProbeRequest(number, "a", WALL), ORIGIN, 0)
    answers = [harness.ack(sequence, "a") for sequence, _ in harness.probes]
    assert answers == [None, None, (ORIGIN, 3), (ORIGIN, 4), (ORIGIN, 5)]


# Name conflicts.


def test_contested_name_goes_to_the_successor_that_answers_the_challenge() -> None:
    harness = ProberHarness("a", "b")
    successor = claim("a", epoch=WALL + 5, holder="heir", address=address_of("a"))
    harness.membership.apply(successor, 0)
    ((sequence, target),) = harness.probes
    assert target == "a"
    harness.membership.apply(successor, 0)
    # Only a single challenge is sent at a time.
    assert len(harness.probes) == 1
    harness.ack(sequence, "a", successor.epoch)
    assert harness.membership.get("a") == successor


def test_challenge_does_not_send_an_altered_accusation():
    """A probe of a suspect includes the claim, whose signature is invalid at another address."""
    harness, targets = ProberHarness("a", "b"), []
    harness.prober.send_probe = lambda _, target: targets.append(target)
    successor = claim("a", epoch=WALL + 5, holder="heir", address=address_of("elsewhere"))
    harness.prober.challenge(
        harness.membership.get("a"), successor._replace(state=State.SUSPECT), 0
    )
    assert [(each.address, each.state) for each in targets] == [(address_of("a"), State.ALIVE)]


@pytest.mark.parametrize(
    ("sender", "epoch", "wrong"),
    [("a", WALL, 0), ("a", WALL + 5, 1), ("b", WALL + 5, 0), ("a", WALL + 6, 0)],
)
def test_contested_name_is_unchanged_after_a_mismatched_ack(
    sender: str, epoch: int, wrong: int
) -> None:
    harness = ProberHarness("a", "b")
    harness.membership.apply(claim("a", epoch=WALL + 5, holder="heir", address=address_of("a")), 0)
    ((sequence, _),) = harness.probes
    harness.prober.on_ack(sequence + wrong, sender, epoch, 0)
    assert harness.membership.get("a") == claim("a", address=address_of("a"))


def test_pending_challenges_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_CHALLENGES", 2)
    harness = ProberHarness(*NAMES)
    for name in NAMES:
        harness.membership.apply(claim(name, epoch=WALL + 5, holder="heir"), 0)
    assert len(harness.prober._challenges) == 2


def test_direct_ack_clears_the_report_of_a_failed_probe() -> None:
    harness = ProberHarness("a", "b")
    target, (relay,) = harness.run_to_indirect_probes()
    harness.ack(harness.probes[0][0], relay)
    assert harness.prober.failed_probes() == {target: True}
    for _ in range(3):
        harness.probes.clear()
        harness.run_to_first_probe()
        harness.ack(*harness.probes[-1])
    assert harness.prober.failed_probes() == {}


def test_end_of_an_unknown_successor_makes_a_member_probe_the_listed_process():
    harness = ProberHarness("a", "b")
    harness.membership.apply(claim("a", epoch=WALL + 5, holder="heir", state=State.LEFT), 0)
    assert [target for _, target in harness.probes] == ["a"]
