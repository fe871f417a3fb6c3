"""Helpers for testing protocol components without a `Peer`."""

from __future__ import annotations

from random import Random
from typing import Any

from coterie.gossip import Address, MemberEvent, Timing
from coterie.gossip.coordinates import Vivaldi
from coterie.gossip.hooks import Listener
from coterie.gossip.member import Claim
from coterie.gossip.members.membership import Membership
from coterie.gossip.operator_warnings import OperatorWarnings
from coterie.gossip.peer_context import Shared
from coterie.gossip.random_streams import RandomStreams
from coterie.gossip.timers import Timers


class Ear(Listener):
    """Hooks that do nothing. A test replaces the methods that it needs."""

    def member_changed(self, event: MemberEvent) -> None:
        pass

    def has_left(self, gone: Claim) -> None:
        pass

    def is_forgotten(self, name: str) -> None:
        pass

    def is_suspected(self, now: int) -> None:
        pass

    def more_after_failure(self, now: int) -> bytes:
        return b""

    def is_contested(self, known: Claim, claim: Claim, now: int) -> None:
        pass

    def has_rival(self, rival: Claim, now: int) -> bool:
        return False

    def has_our_key(self, other: Claim, now: int) -> None:
        pass

    def has_called(self, datagram: bytes, missing: Claim) -> None:
        pass

    def we_are_ready(self) -> None:
        pass

    def we_are_renamed(self, rival: Address, now: int) -> None:
        pass

    def we_have_left(self) -> None:
        pass


def table_of(
    me: Claim, key: Any, timing: Timing, timers: Timers, listener: Listener | None = None
) -> Membership:
    """Return a member table for `me` that signs with `key`."""
    return Membership(me, key, timing, timers, listener or Ear(), set(), Vivaldi(Random(1)))


def shared(membership: Membership, timing: Timing, timers: Timers, outbox: Any) -> Shared:
    """Return the component dependencies for `membership`."""
    return Shared(
        membership, timing, timers, RandomStreams(Random(1)), outbox, OperatorWarnings(outbox),
        membership._listener, membership._work,
    )  # fmt: skip
