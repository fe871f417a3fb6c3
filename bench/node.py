"""Measures how fast a real `coterie agent` process acks probes over loopback.

A member in this process keeps `WINDOW` probes in flight. The agent reads and decrypts each probe,
then encrypts and sends the ack. The rate counts acks, so each unit is one datagram in and one out.
The agent's CPU time is more informative than the rate, because the sender needs a second core.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from select import select
from socket import AF_INET, SOCK_DGRAM, socket

from coterie.bench.agents import WAIT_TIMEOUT_SECONDS, Agent, Agents
from coterie.bench.measure import RUNS, Measurement, Progress, summarize
from coterie.bench.probe_load import ProbeGenerator
from coterie.gossip import Address
from coterie.node.configuration.key_derivation import cluster_key

PROBES = 10_000
WINDOW = 64
ACK_TIMEOUT_SECONDS = 0.2
"""Time without an ack after which the probes in flight count as lost."""


def measure(progress: Progress) -> Iterator[Measurement]:
    """Measure the probes that an agent acks per second, and its CPU time per probe."""
    rates, costs = [], []
    with Agents(1) as cluster, ProbeClient(cluster.running[0]) as client:
        (agent,) = cluster.running
        for number in range(RUNS):
            progress(f"an agent answers {PROBES:,} probes, run {number + 1} of {RUNS}")
            client.run_until_ready()
            probes = client.generator.make_probes(PROBES)
            cpu_before, started_at = agent.cpu_seconds(), time.perf_counter()
            acked = client.send_probes(probes)
            rates.append(acked / (time.perf_counter() - started_at))
            costs.append((agent.cpu_seconds() - cpu_before) * 1e6 / max(1, acked))
    yield summarize("node", "probes answered by an agent over loopback", rates, "answers/s")
    yield summarize("node", "CPU time of the agent per ack", costs, "µs")


class ProbeClient(ExitStack):
    """A probe generator with two sockets: one for normal gossip and one for the measured probes."""

    def __init__(self, agent: Agent) -> None:
        super().__init__()
        self.agent_address = agent.address
        self.gossip_socket = self.enter_context(loopback())
        self.probe_socket = self.enter_context(loopback())
        secret = cluster_key(agent.secret, None)
        self.generator = ProbeGenerator("asker", secret, Address(*self.gossip_socket.getsockname()))
        self.generator.peer.start(time.monotonic_ns(), join=[self.agent_address])

    def run_until_ready(self) -> None:
        """Run as an ordinary member until this member and the agent have converged."""
        deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
        while self.step(0.01) or not self.generator.is_ready:
            if time.monotonic() > deadline:
                raise TimeoutError(
                    f"did not converge with the agent within {WAIT_TIMEOUT_SECONDS:.0f} s"
                )

    def step(self, timeout: float = 0) -> bool:
        """Run one iteration of the driver loop, and return whether a datagram arrived."""
        has_datagram = bool(select([self.gossip_socket], [], [], timeout)[0])
        now = time.monotonic_ns()
        if has_datagram:
            self.generator.peer.receive(self.gossip_socket.recv(2048), self.agent_address, now)
        elif (self.generator.peer.next_wake or now) <= now:
            self.generator.peer.wake(now)
        for transmit in self.generator.outgoing():
            self.gossip_socket.sendto(*transmit)
        return has_datagram

    def send_probes(self, probes: list[bytes]) -> int:
        """Send all probes, `WINDOW` at a time, and return the number of acks.

        Nothing else is sent in the meantime. Another datagram would have a higher sequence number
        and push the prepared probes out of the replay window.
        """
        acked = sent = lost = 0
        while acked + lost < len(probes):
            for probe in probes[sent : acked + lost + WINDOW]:
                self.probe_socket.sendto(probe, self.agent_address)
                sent += 1
            if not select([self.probe_socket], [], [], ACK_TIMEOUT_SECONDS)[0]:
                lost = sent - acked
            while select([self.probe_socket], [], [], 0)[0]:
                self.probe_socket.recv(2048)
                acked += 1
        return acked


def loopback() -> socket:
    """Return a UDP socket bound to a free loopback port."""
    sock = socket(AF_INET, SOCK_DGRAM)
    sock.bind(("127.0.0.1", 0))
    return sock
