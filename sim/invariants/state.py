"""Checks that need only the current state of the nodes."""

from collections.abc import Callable, Collection, Iterator, Sequence

from coterie.crdt import Store
from coterie.crdt.core.context import Span
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report, Rule, Violation, invariant_of

EXPECTED_DROP_REASONS = (
    # A host returns an ICMP error for every datagram, but only those for probes are recognized.
    "refusal unknown",
    "stale",  # A pull arrived after a newer pull from the same member.
    "own name",  # A member that was behind a NAT tried to join at its own previous address.
    "unpaired",  # The datagram was meant for a previous process.
    "repeated",  # The network duplicated the datagram.
    "not introduced",  # The network lost the datagram that introduced the session.
)
"""The drop reasons that occur even when no datagram is corrupted."""


Finding = tuple[Rule, Host, str]
"""A violated rule, the host that violates it, and the detail."""

MayDiffer = Callable[[Store, Store, int], bool]
"""Returns whether the guarantees allow every difference between two stores at a given time."""


def check_current_state(
    hosts: Sequence[Host], now: int, report: Report, may_differ: MayDiffer, *, intact: bool
) -> Iterator[Violation]:
    """Yield the violations in the current state of the nodes.

    `intact` means that the network has never corrupted a datagram.
    """
    running = [host for host in hosts if host.running]
    expected_drops = set(EXPECTED_DROP_REASONS)
    if any(host.hostname for host in hosts):
        # A member without a configured name may change its name while datagrams are in flight.
        expected_drops.add("not for us")
    findings: list[Finding] = []
    for host in running:
        report.checked(Rule.CONSISTENT_STATE, Rule.SELF_IS_ALIVE)
        findings += _check_consistency(host)
        if intact:
            report.checked(Rule.NO_DROPS)
            findings += _check_drops(host, expected_drops)
    findings += _check_digests(running, may_differ, now)
    findings += _check_incarnations(running)
    for rule, host, detail in findings:
        yield Violation(invariant_of(rule), host.name, now, detail)


def _check_consistency(host: Host) -> Iterator[Finding]:
    try:
        host.process.check()
    except AssertionError as error:
        detail = str(error).partition("\n")[0] or "an assertion without a message"
        yield Rule.CONSISTENT_STATE, host, detail


def _check_drops(host: Host, expected: Collection[str]) -> Iterator[Finding]:
    counts = host.process.statistics().dropped.items()
    if unexpected := {reason: n for reason, n in counts if n and reason not in expected}:
        yield Rule.NO_DROPS, host, f"dropped {unexpected}"


def _check_digests(hosts: Sequence[Host], may_differ: MayDiffer, now: int) -> Iterator[Finding]:
    """Yield the nodes that have equal causal contexts but different digests."""
    first_by_context: dict[tuple[Span, ...], tuple[Host, str]] = {}
    for host in hosts:
        peer = host.process
        digest = peer.digest()
        other, expected = first_by_context.setdefault(tuple(peer.context().spans()), (host, digest))
        if digest != expected and not may_differ(peer.store, other.process.store, now):
            yield Rule.EQUAL_STATE, host, f"digest {digest}, but {expected} at {other.name}"


def _check_incarnations(hosts: Sequence[Host]) -> Iterator[Finding]:
    """Compare every member table with what each member says about itself."""
    tables = {host: host.process.members() for host in hosts}
    own_incarnations = {
        # The ID alone is not unique, because a cloned disk gives two members the same ID.
        (member.name, member.id): (_epoch(host, member.name), member.incarnation)
        for host, members in tables.items()
        for member in members
        # Incarnations start over with each boot, and a table may still show the previous boot.
        if member.name == host.member and host.boots == 1
    }
    for host, members in tables.items():
        for member in members:
            epoch, reached = own_incarnations.get((member.name, member.id), (0, member.incarnation))
            if member.name == host.member and member.state != "alive":
                yield Rule.SELF_IS_ALIVE, host, f"the member considers itself {member.state}"
            # Incarnations also start over when a member returns to a name, in a later epoch.
            if member.incarnation > reached and _epoch(host, member.name) >= epoch:
                detail = f"{member.name} is listed with incarnation {member.incarnation}"
                yield Rule.NO_FORGED_INCARNATION, host, f"{detail}, but has only reached {reached}"


def _epoch(host: Host, name: str) -> int:
    claim = host.process.components.membership.get(name)
    return 0 if claim is None else claim.epoch
