"""Readable transcripts of the datagrams that peers exchange in small scenarios.

Each line is one datagram, with its sender, recipient and messages. Sequence numbers are renumbered
from `#1`. A claim is written as `name state incarnation`, followed by `by` and the accuser if there
is one, and the name gets a `'` for each restart. A line ends with `lost` if the datagram is
dropped. Coordinates are omitted. Unless a test starts its own members, they have already converged
and have no pending gossip. A member raises its incarnation to 1 when it announces that it has its
cluster's data.

A protocol change shows up here as a different transcript. If the change is intended, copy the new
transcript from the output of `pytest`.
"""

from coterie.gossip import Address, Peer, Transmit
from coterie.gossip.member import Claim
from coterie.gossip.wire.messages import (
    Ack,
    Claims,
    Join,
    Message,
    Nack,
    Position,
    Probe,
    ProbeRequest,
    Table,
)
from tests.gossip.virtual_network import WALL, VirtualNetwork, address_of


class Transcript(VirtualNetwork):
    """A network that records a line for each datagram."""

    def __init__(self, *names: str, seed: int = 1) -> None:
        super().__init__(seed=seed)
        self._names: dict[Address, str] = {}
        self._numbers: dict[int, str] = {}
        self._epochs: dict[str, list[int]] = {}
        self.lines: list[str] = []
        for name in names:
            self.start(name, join=[address_of(names[0])] if name != names[0] else [])
        if names:
            self.until(self.has_converged, 30)
            # Let all gossip die down.
            self.run(20.0)
            self.begin()

    def start(
        self, name: str, *, join: list[Address] | None = None, at: str = "", clock: int = 0
    ) -> Peer:
        """Start a peer from its disk, or with an empty disk at the address of the name `at`."""
        address = address_of(at or name)
        self._names[address] = at or name
        disk = {} if at else self.disks.setdefault(name, {})
        return self.peer(
            name, join=join or [], address=address, wall=WALL + clock, recovered=dict(disk)
        )

    def begin(self) -> None:
        """Discard the lines recorded so far."""
        self.lines = []
        self._numbers = {}

    def assert_lines(self, *expected: str) -> None:
        """Assert that exactly `expected` was recorded, and clear the lines."""
        found, self.lines = self.lines, []
        assert found == list(expected), "\n".join(f'        "{line}",' for line in found)

    def _transmit_datagram(self, transmit: Transmit, source: Address) -> None:
        messages = self.wiretap.open(transmit.datagram).messages
        formatted = [self._format_message(m) for m in messages if not isinstance(m, Position)]
        ends = [self._names.get(at, "nobody") for at in (source, transmit.destination)]
        lost = ", lost" if self.blocked(source, transmit.destination) else ""
        self.lines.append(f"{ends[0]} -> {ends[1]}  {' + '.join(formatted)}{lost}")
        super()._transmit_datagram(transmit, source)

    def _format_message(self, message: Message) -> str:
        kind = type(message).__name__
        match message:
            case Probe(sequence=number, target=target):
                return f"{kind} {self._format_sequence(number)} of {target}"
            case ProbeRequest(sequence=number, target=target, epoch=epoch):
                primes = self._format_epoch(target, epoch)
                return f"{kind} {self._format_sequence(number)} of {target}{primes}"
            case Ack(sequence=number):
                return f"{kind} {self._format_sequence(number)}"
            case Nack(sequence=number, refused=refused):
                return f"{kind} {self._format_sequence(number)}{' refused' if refused else ''}"
            case Join(claim=claim):
                return f"{kind} {self._format_claim(claim)}"
            case Claims(claims=claims) | Table(claims=claims):
                return f"{kind} ({', '.join(sorted(map(self._format_claim, claims)))})"
        return kind

    def _format_sequence(self, sequence: int) -> str:
        return self._numbers.setdefault(sequence, f"#{len(self._numbers) + 1}")

    def _format_claim(self, claim: Claim) -> str:
        primes = self._format_epoch(claim.name, claim.epoch)
        by = f" by {claim.accuser}" if claim.accuser else ""
        return f"{claim.name}{primes} {claim.state.name.lower()} {claim.incarnation}{by}"

    def _format_epoch(self, name: str, epoch: int) -> str:
        epochs = self._epochs.setdefault(name, [])
        if epoch not in epochs:
            epochs.append(epoch)
        return "'" * epochs.index(epoch)


def test_join() -> None:
    """The seed introduces itself, and sends its table once the join is repeated in a session."""
    net = Transcript()
    net.start("a")
    net.begin()
    net.start("b", join=[address_of("a")])
    net.run(0.1)
    net.assert_lines(
        "b -> a  Join b alive 0",
        "a -> b  Claims (a alive 1) + Table ()",
        "b -> a  Join b alive 0 + Claims (a alive 1)",
        "b -> a  AdmissionRequest + Claims (a alive 1)",
        "a -> b  Table (a alive 1, b alive 0) + Claims (a alive 1, b alive 0)",
        "a -> b  Admission + Claims (a alive 1, b alive 0)",
        "b -> a  Claims (a alive 1, b alive 1)",
        "a -> b  Claims (a alive 1, b alive 1)",
        "b -> a  Claims (a alive 1, b alive 1)",
        "a -> b  Claims (a alive 1, b alive 1)",
        "b -> a  Claims (a alive 1, b alive 1)",
        "a -> b  Claims (a alive 1, b alive 1)",
        "b -> a  Claims (a alive 1, b alive 1)",
        "a -> b  Claims (a alive 1, b alive 1)",
    )


def test_idle_probe_interval() -> None:
    net = Transcript("a", "b")
    net.run(1.0)
    net.assert_lines(
        "a -> b  Probe #1 of b",
        "b -> a  Ack #1",
        "b -> a  Probe #2 of a",
        "a -> b  Ack #2",
    )


def test_indirect_probe() -> None:
    """The link between a and b is down, so a retries directly and also probes through c."""
    net = Transcript("a", "b", "c")
    pair = {address_of("a"), address_of("b")}
    net.blocked = lambda one, other: {one, other} == pair
    net.run(1.7)
    begin = net.lines.index("a -> b  Probe #3 of b, lost")
    net.lines = net.lines[begin : begin + 6]
    net.assert_lines(
        "a -> b  Probe #3 of b, lost",
        "a -> b  Claims (a alive 1) + Probe #4 of b, lost",
        "a -> c  ProbeRequest #3 of b",
        "c -> b  Probe #5 of b",
        "b -> c  Ack #5",
        "c -> a  Ack #3",
    )


def test_suspicion_and_failure() -> None:
    """The host of c is gone, so b's probe times out and the relay a sends a nack.

    Two accusers are the most possible here, so the minimum suspicion timeout applies.
    """
    net = Transcript("a", "b", "c", seed=64)
    net.kill("c")
    net.until(lambda: len(net.member_events("MemberSuspected", "c")) > 0, 3)
    net.assert_lines(
        "a -> b  Probe #1 of b",
        "b -> a  Ack #1",
        "b -> c  Probe #2 of c",
        "b -> c  Claims (b alive 1) + Probe #3 of c",
        "b -> a  ProbeRequest #2 of c",
        "a -> c  Probe #4 of c",
        "a -> b  Nack #2",
        "b -> c  Claims (b alive 1) + Claims (c suspect 1 by b) + Probe #5 of c"
        " + Claims (c suspect 1 by a, c suspect 1 by b)",
        "b -> a  Claims (c suspect 1 by a, c suspect 1 by b)",
        "b -> c  Claims (b alive 1) + Claims (c suspect 1 by a, c suspect 1 by b)",
        "a -> b  Claims (c suspect 1 by a, c suspect 1 by b)",
        "a -> c  Claims (c suspect 1 by a, c suspect 1 by b)",
    )
    net.until(lambda: len(net.member_events("MemberFailed", "c")) == 2, 5)
    net.lines = [line for line in net.lines if "failed" in line]
    net.assert_lines(
        "b -> a  Claims (c failed 1 by b, c suspect 1 by a, c suspect 1 by b)",
        "a -> b  Claims (c failed 1 by a, c suspect 1 by a, c suspect 1 by b)",
    )


def test_refutation() -> None:
    """After a short partition, c refutes the suspicion, and the others measure their links to c."""
    net = Transcript("a", "b", "c", seed=3)
    net.cut(["c"], ["a", "b"])
    net.until(lambda: len(net.member_events("MemberSuspected", "c")) == 2, 5)
    net.heal()
    net.begin()
    net.run(0.02)
    net.assert_lines(
        "b -> c  Claims (b alive 1) + Claims (c suspect 1 by a, c suspect 1 by b)",
        "a -> c  Claims (c suspect 1 by a, c suspect 1 by b)",
        "a -> b  Claims (c suspect 1 by a, c suspect 1 by b)",
        "c -> a  Claims (c alive 2) + Claims (c alive 2)",
        "c -> b  Claims (c alive 2)",
        "a -> c  Probe #1 of c + Claims (c alive 2)",
        "b -> c  Probe #2 of c + Claims (c alive 2)",
        "c -> a  Ack #1 + Claims (c alive 2)",
        "c -> b  Ack #2 + Claims (c alive 2)",
    )
    net.run(0.03)
    assert len(net.member_events("MemberRecovered", "c")) == 2
    assert net.member_events("MemberFailed") == []


def test_leave() -> None:
    """The leaving member notifies all members and stops after their acks, while they gossip it."""
    net = Transcript("a", "b", "c")
    net.leave(net.peers["c"])
    net.run(0.01)
    assert net.peers["c"].phase == "left"
    net.assert_lines(
        "c -> a  Claims (c left 1) + Probe #1 of a + Claims (c left 1)",
        "c -> b  Claims (c left 1) + Probe #2 of b + Claims (c left 1)",
        "c -> b  Claims (c left 1)",
        "c -> a  Claims (c left 1)",
        "a -> c  Ack #1 + Claims (c left 1)",
        "b -> c  Ack #2 + Claims (c left 1)",
        "a -> b  Claims (c left 1)",
        "b -> a  Claims (c left 1)",
    )


def test_restart() -> None:
    """The new process has the same identity key, so its claim is accepted immediately."""
    net = Transcript("a", "b", seed=2)
    net.kill("b")
    net.start("b", join=[address_of("a")], clock=5)
    net.run(0.1)
    net.assert_lines(
        "b -> a  Join b' alive 0",
        "a -> b  Claims (a alive 1) + Table ()",
        "b -> a  Join b' alive 0 + Claims (a alive 1)",
        "b -> a  AdmissionRequest + Claims (a alive 1)",
        "a -> b  Table (a alive 1, b' alive 0) + Claims (b' alive 0)",
        "a -> b  Admission + Claims (b' alive 0)",
        "a -> b  Claims (b' alive 0)",
        "b -> a  Claims (a alive 1, b' alive 1)",
        "a -> b  Claims (b' alive 1)",
        "b -> a  Probe #1 of a + Claims (a alive 1, b' alive 1)",
        "b -> a  Claims (a alive 1, b' alive 1)",
        "a -> b  Ack #1 + Claims (b' alive 1)",
        "a -> b  Claims (b' alive 1)",
        "b -> a  Claims (a alive 1, b' alive 1)",
        "a -> b  Claims (b' alive 1)",
        "b -> a  Claims (b' alive 1)",
        "a -> b  Claims (b' alive 1)",
    )
    assert net.member_events("MemberFailed") == []


def test_name_conflict() -> None:
    """A second process joins as b from the address of z.

    The seed probes the original b and notifies both of the conflict. The original keeps the name.
    """
    net = Transcript("a", "b", seed=3)
    net.start("b", at="z", join=[address_of("a")], clock=5)
    net.run(0.1)
    net.assert_lines(
        "z -> a  Join b' alive 0",
        "a -> z  Claims (a alive 1) + Table ()",
        "z -> a  Join b' alive 0 + Claims (a alive 1)",
        "z -> a  AdmissionRequest + Claims (a alive 1)",
        "a -> b  Probe #1 of b",
        "a -> b  Claims (b' alive 0)",
        "a -> z  Claims (b alive 1)",
        "a -> z  Table (a alive 1, b alive 1)",
        "a -> z  Join a alive 1",
        "a -> z  Claims (b alive 1) + Admission",
        "z -> a  Claims (b' alive 0) + Table ()",
        "a -> z  Join a alive 1",
        "z -> a  Table (a alive 1, b' alive 0) + Claims (a alive 1)",
        "z -> a  AdmissionRequest + Claims (a alive 1)",
    )
