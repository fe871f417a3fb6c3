"""Expelling a member that has not been seen since a restart."""

from tests.gossip.virtual_network import VirtualNetwork, address_of

NEW = b"2" * 32


def test_absent_member_can_be_expelled():
    net = VirtualNetwork()
    for number in range(3):
        net.peer(f"n{number}", join=[address_of("n0")] if number else (), recovered={})
    net.until(net.has_converged, 10)
    disks = {name: dict(net.disks[name]) for name in ("n0", "n1", "n2")}
    for name in disks:
        net.kill(name)
    one = net.peer("n0", recovered=disks["n0"])
    net.peer("n1", join=[address_of("n0")], recovered=disks["n1"])
    net.until(lambda: [member.name for member in one.components.roster.absent()] == ["n2"], 60)

    one.components.keys.expel(["n2"], NEW, net.now)
    one._finish_step(net.now)
    net.perform_effects(one)
    net.until(lambda: not one.components.keys.unsynced_members(), 5)
    assert one.components.roster.absent() == ()
    net.peer("n2", join=[address_of("n0")], recovered=disks["n2"])
    net.run(20)
    for name in ("n0", "n1"):
        assert net.views()[name] == {"n0": "alive", "n1": "alive", "n2": "left"}
    assert NEW not in net.peers["n2"].components.keys.ring.secrets
