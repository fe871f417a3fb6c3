"""Partitions in which a closed or vacant port does not mean that its member has exited.

Run a scenario as `python -m tests.node.two_hosts NAME DIRECTORY`, as the first process of new PID
and network namespaces, which end with it. It prints whether each of the two sides has a majority.
"""

import os
import subprocess
import sys
import time
from contextlib import suppress
from multiprocessing import get_context

from coterie import BlockingNode, Config
from coterie.node import NodeError

SECRET = "dGhlIHNlY3JldCBvZiB0aGUgdHdvIHRlc3QgaG9zdHM="
FORK = get_context("fork")
PRIVATE_FILES = """
for place in /tmp/coterie-0 /dev/shm; do
    mkdir -p -m 700 $place && mount -t tmpfs -o mode=700 none $place
done
ip link set lo up
echo 0 > /proc/sys/net/ipv4/icmp_ratelimit
"""


class Host:
    """A network namespace with the address 10.0.0.`number`, and runtime files of its own."""

    def __init__(self, number):
        script = f"{PRIVATE_FILES}\nhostname web-{number}; echo; exec sleep 600"
        command = "unshare", "--net", "--mount", "--uts", "sh", "-ec", script
        self._holder = subprocess.Popen(command, stdout=subprocess.PIPE)
        self._holder.stdout.readline()
        self.pid = self._holder.pid

    def enter(self):
        for kind in ("net", "uts", "mnt"):
            with open(f"/proc/{self.pid}/ns/{kind}", "rb") as namespace:
                os.setns(namespace)
        os.environ.pop("XDG_RUNTIME_DIR", None)

    def run(self, script):
        subprocess.run(["nsenter", "-t", str(self.pid), "-n", "sh", "-ec", script], check=True)

    def add_rule(self, hook, rule, kind="filter", priority=0):
        chain = f"{kind}_{hook}"
        self.run(
            f"nft 'add table ip t; add chain ip t {chain} {{ type {kind} hook {hook}"
            f" priority {priority}; }}; add rule ip t {chain} {rule}'"
        )


def connect_hosts():
    hosts = Host(1), Host(2)
    hosts[0].run(f"ip link add eth0 type veth peer name eth0 netns {hosts[1].pid}")
    for number, host in enumerate(hosts, 1):
        host.run(f"ip address add 10.0.0.{number}/24 dev eth0; ip link set eth0 up")
    return hosts


class Members:
    """A process on `host` that runs a node for each of `settings`, and takes commands."""

    def __init__(self, host, *settings, in_pool=False):
        self._pipe, theirs = FORK.Pipe()
        self.process = FORK.Process(target=serve, args=(host, settings, theirs, in_pool))
        self.process.start()

    def ask(self, function, *arguments):
        """Return the result of `function` for the first node."""
        self._pipe.send((function, arguments))
        return self._pipe.recv()


def serve(host, settings, pipe, in_pool):
    host.enter()
    if in_pool:
        with FORK.Pool(1, answer, (settings, pipe)):
            time.sleep(600)
    answer(settings, pipe)


def answer(settings, pipe):
    configs = [Config.load(environ={}, secret=SECRET, ready_timeout=0, **each) for each in settings]
    nodes = [BlockingNode(config).start() for config in configs]
    while True:
        function, arguments = pipe.recv()
        pipe.send(function(nodes[0], *arguments))


def wait_for_running(node, count):
    while sum(member.state in ("alive", "suspect") for member in node.members()) != count:
        time.sleep(0.05)
    node.wait_ready()


def has_majority(node):
    """Return whether a majority write succeeds. The timeout also lets `node` drop members."""
    node.map("m")[node.name] = 1
    with suppress(NodeError):
        node.sync(acks="majority", timeout=6)
        return True
    return False


def firewall_by_port():
    """Split the members by port, so that both hosts respond on both sides."""
    host, _ = connect_hosts()
    sides = []
    for port in (7001, 7002):
        binds = f"127.0.0.1:{port}", f"127.0.0.2:{port}"
        settings = [{"name": bind, "bind": bind, "join": ["127.0.0.1:7001"]} for bind in binds]
        sides.append(Members(host, *settings))
    expect(sides, 4, 4)
    host.add_rule("input", "udp sport . udp dport { 7001 . 7002, 7002 . 7001 } reject")
    expect(sides, 2, 2)
    return sides


def published_ports():
    """Cut off a container whose ports NAT publishes, so that the host has no sockets for them."""
    host, container = connect_hosts()
    for each in (host, container):
        each.run(
            "cd /proc/sys/net/ipv4; echo 1 > ip_forward; echo 0 | tee conf/*/send_redirects >&2"
        )
    for hook in ("prerouting", "output"):
        host.add_rule(hook, "ip daddr 10.0.0.1 udp dport 7002-7003 dnat to 10.0.0.2", "nat", -100)
    host.add_rule("postrouting", "ip saddr 10.0.0.2 ip daddr 10.0.0.2 masquerade", "nat", 100)
    common = {"advertise": "10.0.0.1", "join": ["10.0.0.1:7001"]}
    first, *others = [
        {"name": str(port), "bind": f"0.0.0.0:{port}"} | common for port in (7001, 7002, 7003)
    ]
    sides = Members(host, first), Members(container, *others)
    expect(sides, 3, 3)
    host.add_rule("input", "udp dport 7001 reject")
    host.add_rule("output", "udp sport 7001 notrack", priority=-300)
    expect(sides, 1, 2)
    return sides


def local(*names, seed="10.0.0.1"):
    return [{"application": "shop", "name": name, "join": [seed]} for name in names]


def members_that_move():
    """Kill two members during a partition, and restart them on its other side."""
    first, second = connect_hosts()
    sides = Members(first, *local("a1", "a2")), Members(second, *local("b"))
    movers = Members(first, *local("m1", "m2"))
    expect(sides, 5, 5)
    for host in (first, second):
        host.add_rule("input", "iif eth0 drop")
    expect(sides, 4, 1)
    movers.process.kill()
    expect(sides, 2, 1)
    Members(second, *local("m1", "m2", seed="10.0.0.2"))
    expect(sides, 2, 3)
    return sides


def pool_on_another_host():
    """Cut off the pool workers of a parent without a node from their service."""
    first, second = connect_hosts()
    settings = {"application": "shop", "join": ["10.0.0.1"]}
    service = Members(first, settings | {"data_dir": sys.argv[2]})
    workers = [Members(second, settings, in_pool=True) for _ in range(2)]
    sides = service, workers[0]
    expect(sides, 3, 3)
    first.run("ip link set eth0 down")
    expect(sides, 1, 2)
    return sides


def expect(sides, *counts):
    for side, count in zip(sides, counts, strict=True):
        side.ask(wait_for_running, count)


if __name__ == "__main__":
    print(*(side.ask(has_majority) for side in globals()[sys.argv[1]]()), flush=True)
    os._exit(0)
