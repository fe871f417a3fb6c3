"""Tests for direct probes, indirect probes and challenges over conflicting names."""

from __future__ import annotations

import pytest

from coterie.gossip.member import State
from coterie.gossip.probing import prober as module
from coterie.gossip.wire.messages import ProbeRequest
from tests.gossip.conversation import SECOND, WALL, claim, where
from tests.gossip.script import NAMES, ORIGIN, TIMING, ProberHarness


def outcomes(script: ProberHarness) -> dict[str, int]:
    """Return the nonzero probe counts, by outcome."""
    return {outcome: count for outcome, count in script.prober.outcomes.items() if count}


def test_prober_probes_each_member_once_per_pass() -> None:
    names = [f"m{i}" for i in range(7)]
    script = ProberHarness(*names)
    for count in range(1, 22):
        while len(script.probes) < count:
            script.wait(script.now + TIMING.probe_timeout // 2)
        script.answer(*script.probes[-1])
    targets = [name for _, name in script.probes]
    rounds = [targets[at : at + 7] for at in (0, 7, 14)]
    assert [sorted(each) for each in rounds] == [names] * 3
    assert len({sequence for sequence, _ in script.probes}) == 21
    assert script.requests == []


def test_prober_keeps_running_without_peers() -> None:
    script = ProberHarness()
    script.wait(10 * SECOND)
    assert script.probes == []
    assert script.timers.next is not None
    script.membership.apply(claim("late"), script.now)
    script.wait(12 * SECOND)
    assert {name for _, name in script.probes} == {"late"}


def test_departed_members_are_not_probed() -> None:
    script = ProberHarness("a", "b")
    script.membership.apply(claim("a", state=State.LEFT), 0)
    script.wait(5 * SECOND)
    assert {name for _, name in script.probes} == {"b"}


def test_direct_ack_yields_an_rtt_sample_and_no_indirect_probes() -> None:
    script = ProberHarness("a", "b", "c")
    sequence = script.to_first_probe()
    target = script.probes[0][1]
    script.wait(script.now + SECOND // 5)
    script.answer(sequence, target)
    script.wait(script.now + TIMING.probe_timeout)
    assert script.requests == []
    assert script.membership.rtt.seconds(target) == pytest.approx(0.2, abs=0.011)
    assert outcomes(script) == {"answered": 1}


def test_missing_ack_triggers_indirect_probes_and_then_a_suspicion() -> None:
    script = ProberHarness("a", "b", "c", "d", "e")
    sequence = script.to_first_probe()
    target = script.probes[0][1]
    sent = script.now
    script.wait(sent + TIMING.probe_timeout)
    relays = {address for address, _ in script.requests}
    assert [message for _, message in script.requests] == [ProbeRequest(sequence, target, WALL)] * 3
    assert len(relays) == 3
    assert where(target) not in relays
    assert script.states() == {State.ALIVE}
    # The direct probe is retried along with the indirect probes.
    assert script.probes[1][1] == target
    script.wait(sent + TIMING.probe_interval)
    suspect = script.membership.get(target)
    assert suspect is not None
    assert (suspect.state, suspect.accuser) == (State.SUSPECT, "me")
    assert outcomes(script) == {"unanswered": 1}
    assert script.membership.suspicions.total_opened == 1


def test_indirect_ack_prevents_a_suspicion_and_yields_no_rtt_sample() -> None:
    script = ProberHarness("a", "b")
    sequence = script.to_first_probe()
    script.wait(script.now + TIMING.probe_timeout)
    witness = "b" if script.probes[0][1] == "a" else "a"
    script.answer(sequence, witness)
    script.wait(script.now + TIMING.probe_interval // 2 - SECOND // 10)
    assert script.states() == {State.ALIVE}
    assert len(script.membership.rtt) == 0
    assert outcomes(script) == {"indirect": 1}


@pytest.mark.parametrize("wrong", [0, -1, 1])
def test_ack_with_the_wrong_sequence_number_is_ignored(wrong: int) -> None:
    script = ProberHarness("a")
    sequence = script.to_first_probe()
    assert script.answer(sequence + wrong if wrong else 0, "a") is None
    script.wait(script.now + TIMING.probe_interval)
    assert script.states() == {State.SUSPECT}


def test_paused_prober_does_not_accuse_the_target() -> None:
    """Lifeguard's premise is that a missing ack may be the fault of the local member."""
    script = ProberHarness("a", "b")
    script.to_first_probe()
    script.oversleep(script.now + 30 * SECOND)
    assert script.states() == {State.ALIVE}
    assert script.membership.health.score >= 1
    # The prober moves on to the next member.
    assert script.probes[-1][1] != script.probes[0][1]
    assert outcomes(script) == {"void": 1}


def test_relay_forwards_the_ack_to_the_requester_once() -> None:
    script = ProberHarness("a")
    script.prober.relay(ProbeRequest(77, "a", WALL), ORIGIN, 0)
    ((sequence, target),) = script.probes
    assert target == "a"
    assert sequence != 77
    assert script.answer(sequence, "a") == (ORIGIN, 77)
    assert script.answer(sequence, "a") is None


def test_relay_does_not_probe_an_unknown_member() -> None:
    script = ProberHarness("a")
    script.prober.relay(ProbeRequest(77, "stranger", WALL), ORIGIN, 0)
    assert script.probes == []


def test_relayed_probes_are_bounded_and_the_oldest_is_evicted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "MAX_RELAYED_PROBES", 3)
    script = ProberHarness("a")
    for number in range(1, 6):
        script.prober.relay(ProbeRequest(number, "a", WALL), ORIGIN, 0)
    answers = [script.answer(sequence, "a") for sequence, _ in script.probes]
    assert answers == [None, None, (ORIGIN, 3), (ORIGIN, 4), (ORIGIN, 5)]


# Name conflicts.


def test_contested_name_goes_to_the_successor_that_answers_the_challenge() -> None:
    script = ProberHarness("a", "b")
    successor = claim("a", epoch=WALL + 5, holder="heir", address=where("a"))
    script.membership.apply(successor, 0)
    ((sequence, target),) = script.probes
    assert target == "a"
    script.membership.apply(successor, 0)
    # Only a single challenge is sent at a time.
    assert len(script.probes) == 1
    script.answer(sequence, "a", successor.epoch)
    assert script.membership.get("a") == successor


def test_challenge_does_not_send_an_altered_accusation():
    """A probe of a suspect includes the claim, whose signature is invalid at another address."""
    script, targets = ProberHarness("a", "b"), []
    script.prober.send_probe = lambda _, target: targets.append(target)
    successor = claim("a", epoch=WALL + 5, holder="heir", address=where("elsewhere"))
    script.prober.challenge(script.membership.get("a"), successor._replace(state=State.SUSPECT), 0)
    assert [(each.address, each.state) for each in targets] == [(where("a"), State.ALIVE)]


@pytest.mark.parametrize(
    ("sender", "epoch", "wrong"),
    [("a", WALL, 0), ("a", WALL + 5, 1), ("b", WALL + 5, 0), ("a", WALL + 6, 0)],
)
def test_contested_name_is_unchanged_after_a_mismatched_ack(
    sender: str, epoch: int, wrong: int
) -> None:
    script = ProberHarness("a", "b")
    script.membership.apply(claim("a", epoch=WALL + 5, holder="heir", address=where("a")), 0)
    ((sequence, _),) = script.probes
    script.prober.on_ack(sequence + wrong, sender, epoch, 0)
    assert script.membership.get("a") == claim("a", address=where("a"))


def test_pending_challenges_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_CHALLENGES", 2)
    script = ProberHarness(*NAMES)
    for name in NAMES:
        script.membership.apply(claim(name, epoch=WALL + 5, holder="heir"), 0)
    assert len(script.prober._challenges) == 2
