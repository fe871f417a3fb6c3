"""Tests for the basic network faults, and for partitions and cuts."""

import math
from random import Random
from typing import Any

import pytest

from coterie.sim import Faults, SimError
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.link import REORDER_WINDOW_NS, Arrival, corrupted
from coterie.sim.environment.network import Network
from tests.sim.environment.samples import fraction

DELAY = SECOND // 2000
SAMPLE_SIZE = 4000


def arrivals(faults: Faults, *, seed: int = 1, link: tuple[int, int] = (0, 1)) -> list[Any]:
    network = Network(3, seed, faults)
    return [network.carry(*link, b"datagram") for _ in range(SAMPLE_SIZE)]


def test_fault_free_network_delivers_every_datagram_after_the_base_delay() -> None:
    assert set(arrivals(Faults())) == {(Arrival(DELAY, b"datagram"),)}


@pytest.mark.parametrize("probability", [0.05, 0.5, 0.95])
def test_loss_matches_the_configured_rate(probability: float) -> None:
    seen = fraction([not copies for copies in arrivals(Faults(loss=probability))])
    assert seen == pytest.approx(probability, abs=0.04)


def test_total_loss_drops_every_datagram() -> None:
    assert not any(arrivals(Faults(loss=1)))


def test_duplicate_is_identical_and_arrives_later() -> None:
    all_copies = arrivals(Faults(duplicate=0.3))
    twice = [copies for copies in all_copies if len(copies) == 2]
    assert fraction([len(copies) == 2 for copies in all_copies]) == pytest.approx(0.3, abs=0.04)
    assert all(second.delay >= first.delay == DELAY for first, second in twice)
    assert {copy.datagram for copies in all_copies for copy in copies} == {b"datagram"}


def test_reordering_delays_only_the_selected_datagrams() -> None:
    delays = [copies[0].delay for copies in arrivals(Faults(reorder=0.2))]
    assert fraction([delay > DELAY for delay in delays]) == pytest.approx(0.2, abs=0.04)
    assert min(delays) == DELAY
    assert DELAY < max(delays) < DELAY + REORDER_WINDOW_NS


def test_corruption_changes_only_the_bytes() -> None:
    copies = [copies[0] for copies in arrivals(Faults(corrupt=0.25))]
    altered = [copy.datagram != b"datagram" for copy in copies]
    assert fraction(altered) == pytest.approx(0.25, abs=0.04)
    assert {copy.delay for copy in copies} == {DELAY}
    assert any(len(copy.datagram) < 8 for copy in copies)
    assert any(copy.datagram != b"datagram" and len(copy.datagram) == 8 for copy in copies)


def test_corrupted_bytes_always_differ() -> None:
    random = Random(1)
    for length in (1, 2, 64):
        original = bytes(length)
        assert all(corrupted(original, random) != original for _ in range(200))
    assert corrupted(b"", random) == b""


def test_each_link_has_an_independent_deterministic_stream() -> None:
    faults = Faults(loss=0.5)
    forward, reverse = arrivals(faults, link=(0, 1)), arrivals(faults, link=(1, 0))
    assert forward != reverse
    assert forward != arrivals(faults, seed=2)
    assert forward == arrivals(faults)


def test_additional_faults_do_not_change_which_datagrams_are_lost() -> None:
    """Shrinking relies on this: removing a fault must not change the remaining faults."""
    lost = [not copies for copies in arrivals(Faults(loss=0.3))]
    worse = arrivals(Faults(loss=0.3, duplicate=0.5, reorder=0.5, corrupt=0.5))
    assert [not copies for copies in worse] == lost


def reachable_pairs(network: Network) -> set[tuple[int, int]]:
    """Return the (source, destination) pairs among five hosts that can deliver a datagram."""
    pairs = [(a, b) for a in range(5) for b in range(5) if a != b]
    return {(a, b) for a, b in pairs if network.carry(a, b, b"x")}


def test_partition_separates_groups_and_unlisted_hosts_form_a_group() -> None:
    network = Network(5, 1, Faults())
    network.partition([[0, 1], [2]], one_way=False)
    assert reachable_pairs(network) == {(0, 1), (1, 0), (3, 4), (4, 3)}
    network.partition([[0]], one_way=False)  # Replaces the previous partition.
    assert (1, 2) in reachable_pairs(network)
    assert not {pair for pair in reachable_pairs(network) if 0 in pair}
    network.heal()
    assert len(reachable_pairs(network)) == 20


def test_one_way_partition_blocks_only_traffic_from_the_first_group() -> None:
    network = Network(5, 1, Faults())
    network.partition([[0, 1], [2]], one_way=True)
    lost = {(a, b) for a in (0, 1) for b in (2, 3, 4)}
    assert len(reachable_pairs(network)) == 20 - len(lost)
    assert not reachable_pairs(network) & lost


def test_cuts_combine_with_the_partition_and_heal_together() -> None:
    network = Network(5, 1, Faults())
    network.partition([[0, 1]], one_way=False)
    network.cut("a", {0: frozenset({1})}, now=0)
    network.cut("b", {2: frozenset({3}), 1: frozenset({0})}, now=0)
    expected = {(a, b) for a in (2, 3, 4) for b in (2, 3, 4) if a != b} - {(2, 3)}
    assert reachable_pairs(network) == expected
    network.cut("b", {}, now=0)  # Replaces the previous cut "b".
    assert (2, 3) in reachable_pairs(network)
    assert (0, 1) not in reachable_pairs(network)
    network.heal()
    assert len(reachable_pairs(network)) == 20


def test_cut_does_not_change_the_outcomes_of_later_datagrams() -> None:
    """Check that the outcome of the k-th datagram is independent of earlier cuts."""
    free, cut = (Network(2, 1, Faults(loss=0.5)) for _ in range(2))
    cut.cut("a", {0: frozenset({1})}, now=0)
    for _ in range(100):
        free.carry(0, 1, b"x")
        cut.carry(0, 1, b"x")
    cut.heal()
    assert [free.carry(0, 1, b"x") for _ in range(100)] == [
        cut.carry(0, 1, b"x") for _ in range(100)
    ]


def test_faults_are_counted() -> None:
    network = Network(2, 1, Faults(loss=1.0))
    network.carry(0, 1, b"x")
    network.cut("a", {0: frozenset({1})}, now=0)
    network.carry(0, 1, b"x")
    network.carry(0, 1, b"x")
    assert network.fault_counts == {"lost": 1, "cut": 2}


def test_link_override_is_directed_and_lasts_until_replaced() -> None:
    network = Network(5, 1, Faults())
    network.set_link(0, 1, Faults(loss=1.0))
    assert (0, 1) not in reachable_pairs(network)
    assert len(reachable_pairs(network)) == 19
    network.partition([[0, 1, 2, 3, 4]], one_way=False)
    network.heal()
    assert (0, 1) not in reachable_pairs(network)
    network.set_link(0, 1, Faults(delay=1.0))
    assert [copy.delay for copy in network.carry(0, 1, b"x")] == [SECOND]


@pytest.mark.parametrize("name", ["loss", "duplicate", "reorder", "corrupt"])
@pytest.mark.parametrize("value", [-0.1, 1.1, math.nan, "0.5", None, True])
def test_invalid_probability_is_rejected(name: str, value: Any) -> None:
    with pytest.raises(SimError, match=name):
        Faults(**{name: value})


@pytest.mark.parametrize("delay", [-0.1, math.inf, math.nan, "0.5"])
def test_invalid_delay_is_rejected(delay: Any) -> None:
    with pytest.raises(SimError, match="delay"):
        Faults(delay=delay)
