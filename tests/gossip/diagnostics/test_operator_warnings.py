"""Tests for the warnings about messages that cannot be sent or decoded."""

import pytest

from coterie.gossip.effects import OperatorWarning
from coterie.gossip.wire.messages import BaselineRequest, KeyringUpdate, Push
from coterie.gossip.wire.rpc_kinds import RpcKind
from coterie.gossip.wire.user_messages import RpcRequest
from tests.gossip.virtual_network import VirtualNetwork, address_of, peer_with_puppet


@pytest.fixture
def warnings(monkeypatch):
    emitted = []

    def record(kind, address, member, protocol):
        emitted.append((kind, member))
        return OperatorWarning(kind, address, member, protocol)

    monkeypatch.setattr("coterie.gossip.diagnostics.operator_warnings.OperatorWarning", record)
    return emitted


@pytest.mark.parametrize(
    "malformed",
    [
        lambda _: BaselineRequest(b"", b""),
        lambda _: KeyringUpdate(b"x"),
        lambda number: Push(number, 0, b"x"),
        lambda number: RpcRequest(number, RpcKind.SHARD, 1000, b"x"),
    ],
    ids=["frame", "handler", "fragment", "rpc"],
)
def test_repeated_malformed_messages_are_logged_once(warnings, malformed):
    _, peer, puppet = peer_with_puppet()
    for number in range(1, 10):
        puppet.sends(peer, malformed(number))
        assert warnings.count(("malformed", puppet.name)) == (number >= 3)


@pytest.mark.slow
@pytest.mark.parametrize("is_join", [False, True])
@pytest.mark.parametrize("position", [0, 20])
def test_unsendable_key_is_logged_and_holds_up_no_other(warnings, monkeypatch, position, is_join):
    monkeypatch.setattr("coterie.gossip.transport.send_queue.MAX_CHUNKS", 200)
    net = VirtualNetwork()
    first, *others = net.cluster(1 if is_join else 2)
    # A range sync merges its first MiB only as a whole, so the other keys must be larger.
    for number in range(40):
        first.map("m")[f"k{number:02}"] = bytes(300_000 if number == position else 30_000)
    net.run(1)
    second = net.peer("n1", join=[address_of("n0")]) if is_join else others[0]
    net.until(lambda: len(second.map("m")) == 39, 10)
    sent = net.sent
    net.run(5)
    assert net.sent - sent < 200, "the members retry without a pause"
    assert warnings.count(("too large", "n1")) == 1
    first.counter("later").increment()
    net.until(lambda: second.counter("later").value == 1, 5)
    first.map("m")[f"k{position:02}"] = "small"
    net.until(lambda: second.readiness.ready and net.has_same_data(), 10)
