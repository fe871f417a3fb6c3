"""A harness for one prober, in which the test plays all other members."""

from collections import Counter
from typing import Any

from coterie.gossip import Address, Timing
from coterie.gossip.member import Claim, Destination, Recipient, State
from coterie.gossip.members.suspicion import Suspicion
from coterie.gossip.probing.port_unreachable import PortUnreachableMatcher
from coterie.gossip.probing.prober import Prober
from coterie.gossip.support.timers import Timers
from coterie.gossip.wire.messages import Message, Nack
from tests.gossip.components import NullHooks, new_membership, peer_context
from tests.gossip.virtual_network import SECOND, WALL, accused, address_of, claim, identity

TIMING = Timing.lan()
ORIGIN = Recipient(Address("10.5.5.5", 5))
"""The member that asks the prober to relay a probe."""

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
        """The sequence number and the target of each probe."""
        self.requests: list[tuple[Address, Message]] = []
        self.sent_claims: list[tuple[Address, Claim]] = []
        me = claim("me")
        hooks = NullHooks()
        self.membership = new_membership(me, identity("me"), timing, self.timers, hooks)
        outbox: Any = self
        context = peer_context(self.membership, timing, self.timers, outbox)
        self.prober = Prober(
            context, PortUnreachableMatcher(Counter()),
            data_hash=lambda: b"", on_rtt_sample=lambda _, __: None,
            send_to_other_address=lambda _: None,
        )  # fmt: skip
        self.prober.send_probe = self._record_probe  # type: ignore[method-assign]
        hooks.on_name_contested = self.prober.challenge  # type: ignore[method-assign]
        hooks.on_suspicion_started = self.prober.on_suspicion  # type: ignore[method-assign]
        self.now = 0
        for name in names:
            self.membership.apply(claim(name, address=address_of(name)), -60 * SECOND)
        self.prober.start(0)

    def _record_probe(self, sequence: int, target: Claim, *_: bytes) -> None:
        self.probes.append((sequence, target.name))

    def send_message(self, to: Destination, message: Message) -> None:
        self.requests.append((_recipient_key(to), message))

    def introduce_again(self, to: Claim) -> None:
        """Do nothing, because this harness has no sessions."""

    def send_claim(self, to: Destination, about: Claim) -> None:
        self.sent_claims.append((_recipient_key(to), about))

    def send_with_claim(self, to: Destination, about: Claim, message: Message) -> None:
        self.send_claim(to, about)
        self.send_message(to, message)

    def run_until(self, until: int) -> None:
        """Advance to `until`, firing each timer on time."""
        while (at := self.timers.next) is not None and at <= until:
            self.jump_to(at)
        self.now = until

    def jump_to(self, until: int) -> None:
        """Jump to `until`, and fire all due timers then."""
        self.now = until
        for action in self.timers.due(until):
            action(until)

    def run_to_first_probe(self) -> int:
        """Advance until the first probe is sent, and return its sequence number."""
        while not self.probes:
            self.run_until(self.now + SECOND // 100)
        return self.probes[-1][0]

    def ack(self, sequence: int, sender: str, epoch: int = WALL) -> tuple[Recipient, int] | None:
        """Deliver an ack. For a relayed probe, return the requester and its sequence number."""
        return self.prober.on_ack(sequence, sender, epoch, self.now)

    def run_to_indirect_probes(self) -> tuple[str, list[str]]:
        """Let the first probe time out, and return the names of its target and of the relays."""
        self.run_to_first_probe()
        target = self.probes[0][1]
        self.run_until(self.now + self.timing.probe_timeout)
        by_address = {address_of(name): name for name in NAMES}
        return target, [by_address[to] for to, _ in self.requests]

    def nack(self, witness: str, target: str, *, refused: bool = False, number: int = 0) -> None:
        """Deliver a nack about `target` from `witness`."""
        proof = accused(claim(target, address=address_of(target)), witness, refused=refused).proof
        sequence = number or self.probes[0][0]
        self.prober.on_nack(Nack(sequence, int(refused), proof), witness, self.now)

    def port_unreachable(self, sequence: int) -> None:
        """Deliver an ICMP port unreachable error for the probe `sequence`."""
        self.prober.on_port_unreachable(sequence, self.now)

    def states(self) -> set[State]:
        """Return the states in which the other members are."""
        return {known.state for known in self.membership.claims() if known.name != "me"}

    def suspicion(self, name: str) -> Suspicion:
        suspicion = self.membership.suspicions.get(name)
        assert suspicion is not None, f"{name} is not suspected"
        return suspicion
