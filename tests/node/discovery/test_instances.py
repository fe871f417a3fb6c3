"""Deduplication of service instances."""

import pytest

from coterie.gossip import Address, Member
from coterie.node.discovery.instances import CheckState, Instance, deduplicate


def instance(member, host, address, status="passing"):
    """Return an instance on port 80, registered at a member on `host`."""
    owner = Member(member, "0" * 32, Address(host, 7847), "alive", 0, {}, None)
    check = CheckState(id="", name="", kind="", status=status)
    return Instance(id="", name="web", member=owner, address=address, port=80, checks=(check,))


@pytest.mark.parametrize("address", ["127.0.0.1", "127.0.1.1", "::1", "localhost"])
def test_loopback_instances_on_different_hosts_are_distinct(address):
    first, second = (
        instance("a", "10.0.0.1", address),
        instance("b", "10.0.0.2", address, "critical"),
    )
    assert deduplicate([first, second]) == [first, second]
    worker = instance("c", "10.0.0.1", address, "warning")
    assert deduplicate([worker, second, first]) == [second, first]


@pytest.mark.parametrize("address", ["10.0.0.9", "db.example.org"])
def test_same_endpoint_registered_on_two_hosts_is_merged(address):
    first, second = instance("a", "10.0.0.1", address), instance("b", "10.0.0.2", address)
    assert deduplicate([first, second]) == [first]
