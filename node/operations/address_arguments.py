"""Converts the forms in which `Node.join` and `Node.block` accept addresses."""

from collections.abc import Iterable, Sequence
from typing import Any

from coterie.gossip import Address, Member, Peer
from coterie.node.network.udp import unmap_address

Addresses = str | Address | Sequence[str | Address]

Target = str | Address | Member
"""An address, its text, a member or its name."""


def join_texts(addresses: Any) -> Sequence[str]:
    """Return `addresses` as strings. Invalid values pass unchanged, for the join to reject."""
    if isinstance(addresses, str | Address):
        return [str(addresses)]
    if not isinstance(addresses, Sequence):
        return addresses  # type: ignore[no-any-return]
    return [str(each) if isinstance(each, Address) else each for each in addresses]


def addresses_of(targets: Target | Iterable[Target], peer: Peer | None) -> set[Address]:
    """Return the addresses of `targets`. Raise `TypeError` or `ValueError` for an invalid one."""
    if isinstance(targets, Target):
        targets = [targets]
    addresses: set[Address] = set()
    for target in targets:
        member = peer.member(target) if peer is not None and isinstance(target, str) else target
        if isinstance(member, Member):
            addresses.update(filter(None, (member.address, member.second_address)))
        elif isinstance(target, str) and target.startswith("localhost:"):
            # Any other host name would need a DNS lookup, and `block` must not wait.
            hosts = ("127.0.0.1", "[::1]")
            addresses.update(Address.parse(target.replace("localhost", host)) for host in hosts)
        elif isinstance(target, str):
            host, port = Address.parse(target)
            addresses.add(Address(unmap_address(host), port))
        elif isinstance(target, tuple):
            addresses.add(target)
        else:
            raise TypeError(f"expected an address or a member, got {target!r}")
    return addresses
