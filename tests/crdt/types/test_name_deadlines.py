"""Tests for reads of a value whose name has expired before any timer has fired."""

import pytest

from tests.gossip.expiry.clusters import cluster, expire
from tests.gossip.virtual_network import SECOND


@pytest.mark.parametrize("method", ["range", "walk"])
def test_range_of_an_expired_map_is_empty(method):
    net, (peer,) = cluster(1)
    table = peer.map("m")
    table["key"] = 1
    expire(net, peer, "m", 1)
    read = getattr(table, method)
    assert list(read()) == [("key", 1)]
    net.clock_offsets["n0"] += SECOND
    assert list(read()) == []
