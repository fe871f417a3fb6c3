"""Tests for fast failure detection when the operating system reports that a process exited."""

from tests.gossip.virtual_network import SECOND, WALL, VirtualNetwork, address_of

DETECTION_TIME_S = 0.25
"""The wait for witnesses (a LAN gossip interval), plus a few round trips."""


def cluster(members: int, *, refuses: bool = True) -> VirtualNetwork:
    net = VirtualNetwork()
    net.cluster(members)
    net.run(5.0)
    net.sends_icmp_errors = refuses
    return net


def exit_process(net: VirtualNetwork, name: str, *, reported_to: str = "n0") -> None:
    """Kill peer `name`, and report the exit to peer `reported_to`."""
    replica, observer = net.kill(name).store.replica, net.peers[reported_to]
    observer.report_process_exit(replica, net.now)
    net.perform_effects(observer)


def test_last_process_on_a_host_quickly_detects_that_the_rest_were_killed() -> None:
    others = ["n1", "n2", "n3", "n4"]
    for refuses in (True, False):
        net = cluster(5, refuses=refuses)
        for name in others:
            exit_process(net, name)
        net.run(DETECTION_TIME_S)
        assert net.views()["n0"] == {"n0": "alive"} | dict.fromkeys(others, "failed")


def test_remote_members_confirm_an_exit_through_port_unreachable_errors() -> None:
    net = cluster(4)
    exit_process(net, "n3")
    net.run(0.05)
    assert {view["n3"] for view in net.views().values()} == {"failed"}


def test_falsely_reported_exit_is_refuted_before_the_member_fails() -> None:
    net = cluster(4)
    n0 = net.peers["n0"]
    n0.report_process_exit(net.peers["n3"].store.replica, net.now)
    net.perform_effects(n0)
    net.run(DETECTION_TIME_S)
    assert net.member_events("MemberSuspected", "n3")
    assert {view["n3"] for view in net.views().values()} == {"alive"}
    assert net.member_events("MemberFailed") == []


def test_exit_of_a_previous_process_does_not_affect_its_successor() -> None:
    net = cluster(3)
    previous = net.kill("n2")
    net.peer("n2", join=[address_of("n0")], wall=WALL + SECOND)
    net.run(2.0)
    n0, before = net.peers["n0"], len(net.events)
    n0.report_process_exit(previous.store.replica, net.now)
    net.perform_effects(n0)
    net.run(2.0)
    assert net.events[before:] == []


def test_exit_of_a_departed_member_causes_no_accusation() -> None:
    net = cluster(3)
    n2 = net.peers["n2"]
    net.leave(n2)
    net.run(3.0)
    exit_process(net, "n2")
    net.run(DETECTION_TIME_S)
    assert {view["n2"] for view in net.views().values()} == {"left"}
