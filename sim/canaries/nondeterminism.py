"""Sources of nondeterminism, injected to verify that `sim.analysis.determinism` detects them.

`coterie sim run --canary list` prints the first line of each function's docstring.
"""

from collections.abc import Callable
from itertools import count
from typing import Any

from coterie.gossip.member import Claim
from coterie.gossip.members.membership import Membership
from coterie.gossip.outbox import Outbox
from coterie.gossip.probing.prober import Prober


def set_order(patch: Any) -> None:
    """Choose members in the iteration order of a set, which depends on PYTHONHASHSEED."""
    original = Membership.others
    calls = count()

    def others(self: Membership) -> list[Claim]:
        # Vary the strings on each call. With only two fixed names, every second process would
        # happen to use the same order.
        call = next(calls)
        by_name = {f"{claim.name} {call}": claim for claim in original(self)}
        return [by_name[name] for name in set(by_name)]

    patch.setattr(Membership, "others", others)


def id_order(patch: Any) -> None:
    """Choose members in the order of their `id()`, which depends on memory addresses."""
    original = Membership.others

    def others(self: Membership) -> list[Claim]:
        return sorted(original(self), key=lambda claim: hash((id(claim.key),)))

    patch.setattr(Membership, "others", others)


class _SendOnFinalize:
    """Calls `send` when the garbage collector finalizes this object."""

    def __init__(self, send: Callable[[], object]) -> None:
        self._send = send
        # The reference cycle prevents reference counting from freeing the object immediately.
        self._cycle = self

    def __del__(self) -> None:
        self._send()


def finaliser(patch: Any) -> None:
    """Send a datagram from a finalizer, so that the garbage collector decides the timing."""
    original = Prober.send_probe

    def send_probe(self: Prober, sequence: int, target: Claim, *frames: bytes) -> None:
        outbox: Outbox = self._outbox
        _SendOnFinalize(lambda: outbox.send(target))
        original(self, sequence, target, *frames)

    patch.setattr(Prober, "send_probe", send_probe)
