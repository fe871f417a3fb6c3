"""A missing response proves nothing if the prober was paused or the responder has restarted."""

from coterie.gossip.member import State
from tests.gossip.prober_harness import TIMING, ProberHarness
from tests.gossip.virtual_network import SECOND, WALL, address_of, claim


def probe_over_slow_link():
    """Start a probe whose direct and indirect timeouts take 5 s each, with a deadline of 15 s."""
    harness = ProberHarness("a")
    for _ in range(6):
        harness.membership.rtt.record("a", 4 * SECOND)
    harness.run_to_first_probe()
    return harness


def test_pause_that_ends_at_the_deadline_of_a_long_probe_causes_no_suspicion():
    awake = probe_over_slow_link()
    deadline = awake.now + 15 * SECOND
    awake.run_until(deadline)
    assert awake.states() == {State.SUSPECT}

    paused = probe_over_slow_link()
    paused.run_until(deadline - 4 * SECOND)
    paused.jump_to(deadline)
    assert paused.states() == {State.ALIVE}


def test_restarted_relay_is_not_probed_for_the_silence_of_its_previous_process():
    harness = ProberHarness("a", "b", "c", "d")
    for name in "abcd":
        harness.membership.rtt.record(name, SECOND // 1000)
    harness.run_to_first_probe()
    harness.run_until(harness.now + TIMING.probe_timeout_min)
    _, target = harness.probes[0]
    restarted, *silent = (name for name in "abcd" if name != target)
    successor = claim(restarted, address=address_of(restarted), epoch=WALL + SECOND)
    harness.membership.apply(successor, harness.now)

    harness.run_until(harness.now + TIMING.probe_timeout_min)
    assert {name for _, name in harness.probes} == {target, *silent}
