"""Which members become ready although a join address has a different secret."""

import pytest

from coterie.gossip import Address
from tests.gossip.virtual_network import SECRET, VirtualNetwork

SECRETS = {"o": SECRET, "n": b"a secret from another environment"}


@pytest.mark.parametrize(
    ("hosts", "secrets", "has_disks", "ready"),
    [
        pytest.param("123", "oon", True, [0, 1], id="restarted majority"),
        pytest.param("123", "oon", False, [], id="no disks"),
        pytest.param("123", "nno", True, [], id="majority with a new secret"),
        pytest.param("1234", "oonn", True, [], id="half"),
        pytest.param("112", "oon", True, [], id="majority on one host"),
    ],
)
def test_only_a_majority_with_its_previous_secret_ignores_rejections(
    hosts, secrets, has_disks, ready
):
    """`hosts` has the host of each member, and `secrets` says if its secret is old or new."""
    net = VirtualNetwork()
    join = [Address(f"10.0.0.{host}", 8000 + index) for index, host in enumerate(hosts)]

    def start(index, secret):
        name = f"n{index}"
        disk = dict(net.disks.get(name, {})) if has_disks else None
        return net.peer(name, address=join[index], join=join, secret=secret, recovered=disk)

    peers = [start(index, SECRET) for index in range(len(hosts))]
    net.run(15)
    assert all(peer.readiness.ready for peer in peers)
    for peer in peers:
        net.kill(peer.name)
    peers = [start(index, SECRETS[letter]) for index, letter in enumerate(secrets)]
    net.run(40)
    assert [index for index, peer in enumerate(peers) if peer.readiness.ready] == ready
