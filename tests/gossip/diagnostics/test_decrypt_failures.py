"""The per-host count of decryption failures."""

from coterie.gossip import Address
from coterie.gossip.diagnostics.decrypt_failures import MAX_FAILURE_SOURCES, DecryptFailures, Source


def test_failures_are_grouped_by_host():
    failures = DecryptFailures()
    for port, now in ((7, 10), (8, 20), (9, 30)):
        failures.count(Address("10.0.0.1", port), now)
    failures.count(Address("10.0.0.2", 7), 40)
    assert failures.sources() == [
        Source(Address("10.0.0.2", 7), 1, 40),
        Source(Address("10.0.0.1", 9), 3, 30),
    ]


def test_active_host_survives_a_flood_of_other_sources():
    failures, steady = DecryptFailures(), Address("10.0.0.1", 7)
    for number in range(4 * MAX_FAILURE_SOURCES):
        failures.count(Address(f"10.1.{number // 256}.{number % 256}", 7), number)
        if number % (MAX_FAILURE_SOURCES // 2) == 0:
            failures.count(steady, number)
    assert len(failures.sources()) == MAX_FAILURE_SOURCES
    assert next(s.datagrams for s in failures.sources() if s.address == steady) == 8
