"""Tests for the individual faults of a link. `test_network.py` covers the basic faults."""

from itertools import pairwise
from typing import Any

import pytest

from coterie.sim import Faults, SimError
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.link import Arrival
from coterie.sim.environment.network import Network
from tests.sim.environment.samples import fraction

DELAY = SECOND // 2000
SAMPLE_SIZE = 4000
BODY = bytes(range(64))

SINGLE_FAULTS: list[dict[str, float]] = [
    {"loss": 0.3},
    {"duplicate": 0.3},
    {"reorder": 0.3},
    {"corrupt": 0.3},
    {"burst": 0.05},
    {"flip": 0.3},
    {"truncate": 0.3},
    {"jitter": 0.1},
    {"tail": 0.1},
    {"slow": 0.3},
    {"send_error": 0.3},
]
"""One entry for each random fault that does not depend on traffic on a different link."""


def send_datagrams(
    network: Network, *, count: int = SAMPLE_SIZE, interval: int = 0
) -> list[tuple[Arrival, ...]]:
    """Send `count` datagrams over a link, `interval` nanoseconds apart, and return the arrivals."""
    return [tuple(network.carry(0, 1, BODY, now=k * interval)) for k in range(count)]


def arrivals(seed: int = 1, /, **faults: float) -> list[tuple[Arrival, ...]]:
    return send_datagrams(Network(2, seed, Faults(**faults)))


def extra_delays(all_copies: list[tuple[Arrival, ...]]) -> list[int]:
    """Return each datagram's latency above the base delay. Assumes that no datagram was lost."""
    return [copies[0].delay - DELAY for copies in all_copies]


@pytest.mark.parametrize("faults", SINGLE_FAULTS, ids=lambda faults: next(iter(faults)))
def test_each_fault_occurs_in_isolation_and_is_deterministic(faults: dict[str, float]) -> None:
    seen = arrivals(**faults)
    assert seen == arrivals(**faults)
    assert seen != arrivals(2, **faults)
    assert seen != arrivals()
    network = Network(2, 1, Faults(**faults))
    send_datagrams(network)
    assert len(network.fault_counts) == (0 if {"jitter", "tail"} & set(faults) else 1)


@pytest.mark.parametrize("other", SINGLE_FAULTS, ids=lambda faults: next(iter(faults)))
@pytest.mark.parametrize(
    "one",
    [SINGLE_FAULTS[0], SINGLE_FAULTS[4], SINGLE_FAULTS[10]],
    ids=["loss", "burst", "send_error"],
)
def test_enabling_a_fault_does_not_change_the_draws_of_another(
    one: dict[str, float], other: dict[str, float]
) -> None:
    """Check that a lost datagram is still lost after a second fault is enabled."""
    lost = [not copies for copies in arrivals(**one)]
    with_other = [not copies for copies in arrivals(**(one | other))]
    losing = {"loss", "burst", "send_error"} & set(other)
    if losing:
        assert all(after for before, after in zip(lost, with_other, strict=True) if before)
    else:
        assert lost == with_other


def test_loss_bursts_match_the_configured_rate_and_length() -> None:
    lost = [not copies for copies in arrivals(burst=0.01, burst_length=20)]
    starts = sum(after and not before for before, after in pairwise([False, *lost]))
    assert starts == pytest.approx(SAMPLE_SIZE * 0.01 / (1 + 0.01 * 20), rel=0.3)
    assert sum(lost) / starts == pytest.approx(20, rel=0.4)


def test_burst_of_length_one_is_a_single_loss() -> None:
    lost = [not copies for copies in arrivals(burst=0.1, burst_length=1)]
    assert any(lost)
    assert not any(before and after for before, after in pairwise(lost))


def test_bit_flips_and_truncation_match_the_configured_rate() -> None:
    flipped = [copies[0].datagram for copies in arrivals(flip=0.25)]
    assert fraction([datagram != BODY for datagram in flipped]) == pytest.approx(0.25, abs=0.04)
    assert {len(datagram) for datagram in flipped} == {64}
    cut = [copies[0].datagram for copies in arrivals(truncate=0.25)]
    assert fraction([len(datagram) < 64 for datagram in cut]) == pytest.approx(0.25, abs=0.04)
    assert all(BODY.startswith(datagram) for datagram in cut)


def test_crosswired_datagram_has_the_bytes_of_another_link() -> None:
    network = Network(3, 1, Faults())
    network.set_link(0, 1, Faults(crosswire=0.25))
    seen = []
    for number in range(SAMPLE_SIZE):
        network.carry(2, 1, b"other %d" % number)
        [copy] = network.carry(0, 1, b"ours %d" % number)
        seen.append((number, copy.datagram))
    crossed = [(number, datagram) for number, datagram in seen if datagram[:5] == b"other"]
    assert fraction([d != b"ours %d" % n for n, d in seen]) == pytest.approx(0.25, abs=0.04)
    assert all(number - 16 <= int(datagram[6:]) <= number for number, datagram in crossed)
    assert len(crossed) == network.fault_counts["crosswired"]
    assert not network.is_intact


def test_crosswire_has_no_effect_without_other_traffic() -> None:
    assert {copies[0].datagram for copies in arrivals(crosswire=1.0)} == {BODY}


def test_jitter_is_uniform() -> None:
    late = extra_delays(arrivals(jitter=0.2))
    assert 0 <= min(late) < SECOND // 100 < 19 * SECOND // 100 < max(late) < SECOND // 5
    assert sum(late) / SAMPLE_SIZE == pytest.approx(SECOND / 10, rel=0.05)


def test_tail_latency_is_exponential() -> None:
    late = extra_delays(arrivals(tail=0.1))
    assert sum(late) / SAMPLE_SIZE == pytest.approx(SECOND / 10, rel=0.05)
    assert fraction([each > SECOND * 3 // 10 for each in late]) == pytest.approx(0.0498, abs=0.01)


def test_slow_path_delays_a_fraction_of_datagrams() -> None:
    late = extra_delays(arrivals(slow=0.1, slow_delay=0.5))
    assert set(late) == {0, SECOND // 2}
    assert fraction([each > 0 for each in late]) == pytest.approx(0.1, abs=0.02)
    assert max(extra_delays(arrivals(slow=0.1))) == SECOND


def test_datagram_above_the_mtu_is_dropped() -> None:
    network = Network(2, 1, Faults(mtu=64))
    assert network.carry(0, 1, bytes(64))
    assert not network.carry(0, 1, bytes(65))
    assert network.fault_counts == {"too large": 1}


def test_bandwidth_limit_queues_datagrams_and_drops_the_overflow() -> None:
    network = Network(2, 1, Faults(bandwidth=6400, queue=640))
    seen = send_datagrams(network, count=20)
    hundredth = SECOND // 100
    assert extra_delays(seen[:10]) == [hundredth * place for place in range(1, 11)]
    assert not any(seen[10:])
    assert network.fault_counts == {"queue full": 10}
    # By this time, five datagrams have left the queue.
    [copy] = network.carry(0, 1, BODY, now=SECOND // 20)
    assert copy.delay == DELAY + 6 * hundredth
    [copy] = network.carry(0, 1, BODY, now=10 * SECOND)
    assert copy.delay == DELAY + hundredth


def test_idle_link_adds_only_the_transmission_delay() -> None:
    seen = send_datagrams(Network(2, 1, Faults(bandwidth=6400)), count=100, interval=SECOND // 100)
    assert set(extra_delays(seen)) == {SECOND // 100}


def test_nat_rebinds_at_the_configured_rate_without_affecting_loss() -> None:
    rebound: list[int] = []
    network = Network(2, 1, Faults(rebind=0.1, loss=0.3))
    network.on_rebind = rebound.append
    seen = send_datagrams(network)
    assert len(rebound) == pytest.approx(400, abs=60)
    assert set(rebound) == {0}
    assert seen == arrivals(loss=0.3)


@pytest.mark.parametrize("name", ["burst_length", "mtu", "bandwidth", "queue", "jitter", "tail"])
@pytest.mark.parametrize("value", [-1, float("inf"), "1", None, True])
def test_invalid_quantity_is_rejected(name: str, value: Any) -> None:
    with pytest.raises(SimError, match=name):
        Faults(**{name: value})


@pytest.mark.parametrize(
    "name", ["burst", "flip", "truncate", "crosswire", "slow", "send_error", "rebind"]
)
@pytest.mark.parametrize("value", [-0.1, 1.1, "0.5", None])
def test_invalid_probability_is_rejected(name: str, value: Any) -> None:
    with pytest.raises(SimError, match=name):
        Faults(**{name: value})
