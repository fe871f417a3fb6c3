"""A harness for one prober, in which the test plays all other members."""

from __future__ import annotations

from collections import Counter
from typing import Any

from coterie.gossip import Address, Timing
from coterie.gossip.member import Claim, Destination, Recipient, State
from coterie.gossip.members.suspicion import Suspicion
from coterie.gossip.probing.port_unreachable import PortUnreachableMatcher
from coterie.gossip.probing.prober import Prober
from coterie.gossip.timers import Timers
from coterie.gossip.wire.messages import Message, Nack
from tests.gossip.components import NullHooks, shared, table_of
from tests.gossip.conversation import SECOND, WALL, accused, claim, identity, where

TIMING = Timing.lan()
ORIGIN = Recipient(Address("10.5.5.5", 5))
NAMES = ("a", "b", "c", "d", "e", "f", "g")


def _recipient_key(to: Destination) -> Any:
    """Return the address of a claim, or a `Recipient` unchanged."""
    return to if isinstance(to, Recipient) else to.address


class ProberHarness:
    """Runs a prober, and acts as its outbox to record what it sends."""

    def __init__(self, *names: str, timing: Timing = TIMING) -> None:
        self.timing = timing
        self.timers = Timers()
        self.probes: list[tuple[int, str]] = []
        self.requests: list[tuple[Address, Message]] = []
        self.told: list[tuple[Address, Claim]] = []
        me = claim("me")
        hooks = NullHooks()
        self.membership = table_of(me, identity("me"), timing, self.timers, hooks)
        outbox: Any = self
        self.prober = Prober(
            shared(self.membership, timing, self.timers, outbox), PortUnreachableMatcher(Counter()),
            data_hash=lambda: b"", on_rtt_sample=lambda _, __: None,
            send_to_other_address=lambda _: None,
        )  # fmt: skip
        self.prober.send_probe = self._probe  # type: ignore[method-assign]
        hooks.on_name_contested = self.prober.challenge  # type: ignore[method-assign]
        hooks.on_suspicion_started = self.prober.on_suspicion  # type: ignore[method-assign]
        self.now = 0
        for name in names:
            self.membership.apply(claim(name, address=where(name)), -60 * SECOND)
        self.prober.start(0)

    def _probe(self, sequence: int, target: Claim, *_: bytes) -> None:
        self.probes.append((sequence, target.name))

    def send_message(self, to: Destination, message: Message) -> None:
        self.requests.append((_recipient_key(to), message))

    def introduce_again(self, to: Claim) -> None:
        """Do nothing, because this harness has no sessions."""

    def send_claim(self, to: Destination, about: Claim) -> None:
        self.told.append((_recipient_key(to), about))

    def send_about(self, to: Destination, about: Claim, message: Message) -> None:
        self.send_claim(to, about)
        self.send_message(to, message)

    def wait(self, until: int) -> None:
        """Advance to `until`, firing each timer on time."""
        while (at := self.timers.next) is not None and at <= until:
            self.oversleep(at)
        self.now = until

    def oversleep(self, until: int) -> None:
        """Jump to `until`, and fire all due timers then."""
        self.now = until
        for action in self.timers.due(until):
            action(until)

    def to_first_probe(self) -> int:
        """Advance until the first probe is sent, and return its sequence number."""
        while not self.probes:
            self.wait(self.now + SECOND // 100)
        return self.probes[-1][0]

    def answer(self, sequence: int, sender: str, epoch: int = WALL) -> tuple[Address, int] | None:
        return self.prober.on_ack(sequence, sender, epoch, self.now)

    def to_indirect(self) -> tuple[str, list[str]]:
        """Let the first probe time out, and return the names of its target and of the relays."""
        self.to_first_probe()
        target = self.probes[0][1]
        self.wait(self.now + self.timing.probe_timeout)
        by_address = {where(name): name for name in NAMES}
        return target, [by_address[to] for to, _ in self.requests]

    def nack(self, witness: str, target: str, *, refused: bool = False, number: int = 0) -> None:
        """Deliver a nack about `target` from `witness`."""
        proof = accused(claim(target, address=where(target)), witness, refused=refused).proof
        sequence = number or self.probes[0][0]
        self.prober.on_nack(Nack(sequence, int(refused), proof), witness, self.now)

    def refuse(self, sequence: int) -> None:
        """Deliver an ICMP port unreachable error for the probe `sequence`."""
        self.prober.on_port_unreachable(sequence, self.now)

    def states(self) -> set[State]:
        return {c.state for c in self.membership.claims() if c.name != "me"}

    def suspicion(self, name: str) -> Suspicion:
        found = self.membership.suspicions.get(name)
        assert found is not None
        return found
