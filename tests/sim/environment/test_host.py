"""Tests for the properties that distinguish simulated hosts."""

from coterie.sim.environment.event_queue import SECOND, EventQueue
from coterie.sim.environment.host import Host


def test_monotonic_clocks_differ_in_offset_but_not_in_rate() -> None:
    queue = EventQueue()
    first, second = Host(0, 7, queue), Host(1, 7, queue)
    assert first.clocks.monotonic() != second.clocks.monotonic()
    before = first.clocks.monotonic()
    queue.advance(3 * SECOND)
    assert first.clocks.monotonic() == before + 3 * SECOND
    assert first.clocks.virtual(first.clocks.monotonic()) == queue.now


def test_hosts_have_unique_names_and_addresses() -> None:
    hosts = [Host(index, 7, EventQueue()) for index in range(600)]
    assert len({host.address for host in hosts}) == len({host.name for host in hosts}) == 600
    assert str(hosts[0].address) == "10.0.0.1:7847"
    assert hosts[299].address.host == "10.0.1.44"
