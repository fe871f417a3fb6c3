"""The count of datagrams that do not open, for each host."""

from coterie.gossip import Address
from coterie.gossip.decrypt_failures import SOURCES_MAX, Source, Unopened


def test_processes_on_one_host_are_one_source():
    unopened = Unopened()
    for port, now in ((7, 10), (8, 20), (9, 30)):
        unopened.count(Address("10.0.0.1", port), now)
    unopened.count(Address("10.0.0.2", 7), 40)
    assert unopened.sources() == [
        Source(Address("10.0.0.2", 7), 1, 40),
        Source(Address("10.0.0.1", 9), 3, 30),
    ]


def test_a_host_that_goes_on_is_kept_whatever_arrives():
    unopened, steady = Unopened(), Address("10.0.0.1", 7)
    for number in range(4 * SOURCES_MAX):
        unopened.count(Address(f"10.1.{number // 256}.{number % 256}", 7), number)
        if number % (SOURCES_MAX // 2) == 0:
            unopened.count(steady, number)
    assert len(unopened.sources()) == SOURCES_MAX
    assert next(s.datagrams for s in unopened.sources() if s.address == steady) == 8
