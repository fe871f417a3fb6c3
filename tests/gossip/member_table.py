"""A member table with a manual clock, and factories for claims to apply to it."""

from random import Random
from typing import Any

from coterie.gossip import Address, MemberEvent, Timing
from coterie.gossip.latency.coordinates import Vivaldi
from coterie.gossip.member import Claim, State
from coterie.gossip.members.membership import Membership
from coterie.gossip.support.timers import Timers
from tests.gossip.components import NullHooks
from tests.gossip.virtual_network import (
    SECOND,
    VirtualNetwork,
    accused,
    claim,
    extensions_of,
    identity,
    resigned,
)

ALIVE, SUSPECT, FAILED, LEFT = State
ME = claim(
    "me", address=Address("10.0.0.1", 1), epoch=5, extensions=b"\0" + extensions_of("me")[1:]
)
"""The local member. Its replica ID starts with 0, so it raises its epoch in steps of 1."""

LAN = Timing.lan()
ACCUSERS = ("sue", "ann", "joe", "kim")
"""Established members that can act as accusers."""

MAX_SUSPICION_NS = LAN.suspicion_timeout(6, 1)
"""Bob's suspicion timeout with a single accuser."""

MIN_SUSPICION_NS = LAN.suspicion_timeout(6, 4)
"""Bob's suspicion timeout when the suspicion is fully confirmed."""


class Table(Membership):
    """A member table that records its events, and whose timers the test fires."""

    def __init__(
        self, me: Claim = ME, timing: Timing | None = None, known: tuple[str, ...] = ACCUSERS
    ) -> None:
        self._recorded_events: list[tuple[str, str]] = []
        self.timers = Timers()
        self.hooks = NullHooks()
        self.hooks.on_member_event = self._record_event  # type: ignore[method-assign]
        self.hooks.extensions_after_failure = lambda _: me.extensions
        vivaldi = Vivaldi(Random(1))
        super().__init__(me, identity("me"), timing or LAN, self.timers, self.hooks, set(), vivaldi)
        # Add these members in the past, because accusations from new members are ignored.
        self.receive(*(claim(name, epoch=1) for name in known), now=-60 * SECOND, second_hand=True)
        self._recorded_events.clear()

    def _record_event(self, event: MemberEvent) -> None:
        self._recorded_events.append(
            (type(event).__name__.removeprefix("Member"), event.member.name)
        )

    def receive(self, *claims: Claim, now: int = 0, second_hand: bool = False) -> None:
        """Apply each of `claims`, and check the invariants after each."""
        for received in claims:
            self.apply(received, now, second_hand=second_hand)
            self.check()

    def fire_timers(self, now: int) -> None:
        """Fire the timers that are due by `now`."""
        for action in self.timers.due(now):
            action(now)
        self.check()

    def state(self, name: str) -> State | None:
        known = self.get(name)
        return None if known is None else known.state

    def events(self) -> list[tuple[str, str]]:
        """Return and clear the recorded events, as pairs such as `("Joined", "bob")`."""
        events, self._recorded_events = self._recorded_events, []
        return events

    def take_rumors(self) -> list[bytes]:
        """Return and clear the encoded claims that wait to be gossiped."""
        return self.rumors.take(10_000, 1)


def bob(state: State = ALIVE, incarnation: int = 0, epoch: int = 1, by: str = "sue") -> Claim:
    """Return a claim about the member bob. `by` is the accuser, if `state` needs one."""
    return claim("bob", state=state, incarnation=incarnation, epoch=epoch, accuser=by)


def own_claim(**changes: Any) -> Claim:
    """Return a claim about the local member with `changes` applied, signed with its key."""
    state = changes.pop("state", ALIVE)
    record = resigned(ME, "me", **changes, state=state if state is LEFT else ALIVE)
    return accused(record, "sue", state) if state in (SUSPECT, FAILED) else record


def tags_seen_by(net: VirtualNetwork, by: str, of: str) -> dict[str, str]:
    return next(dict(m.tags) for m in net.peers[by].members() if m.name == of)
