"""Measures how fast a real `coterie agent` process answers probes over loopback.

A member in this process keeps `WINDOW` probes under way. The agent reads each from its socket,
opens it, and seals and sends the answer. The rate counts answers: one datagram in and one out. The
CPU time is that of the agent alone, and says more than the rate, because the sender of the probes
needs a second core.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack
from select import select
from socket import AF_INET, SOCK_DGRAM, socket

from coterie.bench.agents import WAIT_SECONDS_MAX, Agent, Agents
from coterie.bench.measure import RUNS, Figure, Progress
from coterie.bench.probe_load import Asker
from coterie.gossip import Address
from coterie.node.key_derivation import cluster_key

QUESTIONS = 10_000
WINDOW = 64
ANSWER_SECONDS_MAX = 0.2
"""Seconds without an answer after which the probes under way count as lost."""


def measure(say: Progress) -> Iterator[Figure]:
    """Probes answered per second by an agent, and its CPU time for each."""
    rates, costs = [], []
    with Agents(1) as cluster, Membership(cluster.running[0]) as membership:
        (agent,) = cluster.running
        for number in range(RUNS):
            say(f"an agent answers {QUESTIONS:,} probes, run {number + 1} of {RUNS}")
            membership.keep_until_ready()
            questions = membership.asker.questions(QUESTIONS)
            before, began = agent.cpu_seconds(), time.perf_counter()
            answered = membership.ask(questions)
            rates.append(answered / (time.perf_counter() - began))
            costs.append((agent.cpu_seconds() - before) * 1e6 / max(1, answered))
    yield Figure.of("node", "probes answered by an agent over loopback", rates, "answers/s")
    yield Figure.of("node", "CPU time of the agent for each answer", costs, "µs")


class Membership(ExitStack):
    """An asker with two sockets: one for its membership, one for the measured probes."""

    def __init__(self, agent: Agent) -> None:
        super().__init__()
        self.agent = agent.address
        self.line = self.enter_context(loopback())
        self.questions = self.enter_context(loopback())
        secret = cluster_key(agent.secret, None)
        self.asker = Asker("asker", secret, Address(*self.line.getsockname()))
        self.asker.peer.start(time.monotonic_ns(), join=[self.agent])

    def keep_until_ready(self) -> None:
        """Take part as an ordinary member until both agree."""
        until = time.monotonic() + WAIT_SECONDS_MAX
        while self.take_turn(0.01) or not self.asker.ready:
            if time.monotonic() > until:
                raise TimeoutError(
                    f"the agent does not agree with us after {WAIT_SECONDS_MAX:.0f} s"
                )

    def take_turn(self, patience: float = 0) -> bool:
        """Run the driver's loop once; True when a datagram arrived."""
        arrived = bool(select([self.line], [], [], patience)[0])
        now = time.monotonic_ns()
        if arrived:
            self.asker.peer.receive(self.line.recv(2048), self.agent, now)
        elif (self.asker.peer.next_wake or now) <= now:
            self.asker.peer.wake(now)
        for transmit in self.asker.outgoing():
            self.line.sendto(*transmit)
        return arrived

    def ask(self, questions: list[bytes]) -> int:
        """Send all probes, `WINDOW` at a time, and return the number of answers. Meanwhile the
        asker says nothing else: that would have a later number, and earlier ones count no more.
        """
        answered = asked = lost = 0
        while answered + lost < len(questions):
            for question in questions[asked : answered + lost + WINDOW]:
                self.questions.sendto(question, self.agent)
                asked += 1
            if not select([self.questions], [], [], ANSWER_SECONDS_MAX)[0]:
                lost = asked - answered
            while select([self.questions], [], [], 0)[0]:
                self.questions.recv(2048)
                answered += 1
        return answered


def loopback() -> socket:
    """A datagram socket on a free port of loopback."""
    made = socket(AF_INET, SOCK_DGRAM)
    made.bind(("127.0.0.1", 0))
    return made
