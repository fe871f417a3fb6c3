"""Roaming: a member learns from others the address at which they reach it.

The address in a member's record can be wrong from the start: a process that listens at all
addresses of its machine has to guess one, and in a container it does not know the address outside.
And it can become wrong: a NAT drops its mapping, or a machine changes networks. Such a member still
reaches others, but datagrams to the address in its record get lost. So others tell it the address
that its datagrams come from (`Seen`), and it announces that one itself, since only it can sign its
record:

* at once, while its address is only a guess, and nobody has reached it there;
* later when it has to refute accusations, and enough members see it at the same address;
* never, when the address was configured.

A record can have a second address, of the other family. We use it when our socket cannot send to
the first one, and when a datagram arrived from there last: probes that are not answered in time are
repeated to both. A member without a second address may also use another family towards us than in
its record; we then answer where its datagrams come from.
"""

from __future__ import annotations

from enum import Enum
from ipaddress import ip_address

from coterie.gossip.effects import Effect, Straight, Transmit
from coterie.gossip.member import Address, Claim, Destination, Recipient, second_address
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.claims import encode_claim
from coterie.gossip.wire.messages import encode_claims, encode_seen

from .membership import MAX_MEMBERS
from .reconnect import Reconnect

OBSERVERS = 2
"""The members that must see us at an address before we move to it, or all others if there are
fewer. One alone could send us anywhere."""

UNREACHED_FOR = 30 * SECOND
"""The time after a refutation in which a member assumes that others may not reach it."""

GUESSED_FOR = SECOND
"""The time after the first datagram of another member in which a guessed address is given up for
any other. The first answers arrive within it, and later ones may come from a network that only some
members reach."""


TOLD_AGAIN = 3
"""The number of times that we repeat a corrected address to the member that corrected it: until it
has heard of it, we do not hear from each other."""


class AddressFrom(Enum):
    """The origin of the address that a member announces, which says when it may change."""

    CONFIGURATION = "configuration"
    """An operator gave it: it never changes."""
    SOCKET = "socket"
    """The socket is bound to it: it changes when others cannot reach it."""
    GUESS = "guess"
    """The socket is bound to all addresses: the first member that answers may correct it."""


class Roaming:
    """Tells others the address that we see them at, and learns our own from them."""

    def __init__(
        self,
        shared: Shared,
        reconnect: Reconnect,
        address_from: AddressFrom,
        *,
        one_family: bool,
    ) -> None:
        """With `one_family`, our socket sends to addresses of the family of our own alone."""
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Roaming)
        self._outbox = shared.outbox
        self._reconnect = reconnect
        self._from = address_from
        self._one_family = one_family
        self._guessed_until: int | None = None
        self._told: tuple[str, Address] | None = None
        self._seen: tuple[Address, dict[str, None]] | None = None
        self.paths: dict[Address, Address] = {}
        """Where to send what is for an announced address of another family, by that address."""

    def tell(self, back: Recipient, known: Claim) -> None:
        """Tell a member what is believed of it, and the address that we see it at if its record has
        another one.
        """
        frames = [encode_claims([encode_claim(known)])]
        if back.address != known.address:
            frames.append(encode_seen(back.address))
        self._outbox.send(back, *frames)

    def seen(self, address: Address, sender: str, _now: int) -> None:
        """A member sees us at this address. It counts with the rest of its datagram, in `heard`, or
        with the next one if we do not know that member yet.
        """
        self._told = (sender, address)

    def heard(self, sender: str, source: Address, now: int, *, aside: bool) -> None:
        """A datagram of this member was handled. It came `aside` if it answers a call from another
        port than ours: then it tells nothing about our address.
        """
        if aside:
            self._told = None
        known = self._membership.get(sender)
        if known is None:
            return
        told = None
        if self._told is not None and self._told[0] == sender:
            told, self._told = self._told[1], None
        if aside:
            if self._is_guess(now):  # a call from our own port shows our address
                self._reconnect.call(known)
            return
        if told is not None and told != self._membership.me.address:
            self._consider(told, known, source, now)
        if self._guessed_until is None:
            self._guessed_until = now + GUESSED_FOR
            if self._from is AddressFrom.GUESS:
                self._call_later(Recipient(source, sender), 1, now)
        if known.address != source:
            if source == second_address(known.more):
                self.paths[known.address] = source
            elif _is_ipv6(known.address) != _is_ipv6(source):
                self._find_path(known, source, now)
        elif self.paths:
            self.paths.pop(source, None)

    def directed(self, effects: list[Effect]) -> list[Effect]:
        """The effects, with each datagram sent to the address at which its member is reached."""
        return [
            effect._replace(destination=self._way(effect.destination))
            if isinstance(effect, Transmit) and type(effect) is not Straight
            else effect
            for effect in effects
        ]

    def _way(self, to: Address) -> Address:
        """Where a datagram goes that is for this address of a member."""
        way = self.paths.get(to)
        if way is not None or not self._one_family:
            return way or to
        mine = self._membership.me.address
        ways = self._membership.second_addresses
        return to if _is_ipv6(to) == _is_ipv6(mine) else ways.get(to, to)

    def repeat(self, to: Claim) -> None:
        """Send the last datagram, which is for this member, to its other address too, if it has
        two.
        """
        second = self._membership.second_addresses.get(to.address)
        if second is not None and not self._one_family:
            last = self._outbox.effects[-1]
            assert isinstance(last, Transmit), "the datagram was the last effect"
            other = to.address if self.paths.get(to.address) == second else second
            self._outbox.effects.append(Straight(last.datagram, other))

    def _is_guess(self, now: int) -> bool:
        """Whether any member may correct our address. One of loopback stays a guess: no other
        machine reaches it.
        """
        if self._from is not AddressFrom.GUESS:
            return False
        fresh = self._guessed_until is None or now < self._guessed_until
        return fresh or _is_loopback(self._membership.me.address)

    def _consider(self, address: Address, observer: Claim, source: Address, now: int) -> None:
        """Move to the address that a member sees us at, if it counts."""
        membership = self._membership
        mine = membership.me.address
        if self._from is AddressFrom.CONFIGURATION:
            return
        if self._is_guess(now) and _is_better(address, mine, observer.address):
            self._guessed_until = now
            membership.move(address)
            back = Recipient(source, observer.name)
            self._reconnect.call(back)  # it would look for us at the former address
            self._call_later(back, TOLD_AGAIN, now)
            return
        if membership.refuted_at is None or now - membership.refuted_at > UNREACHED_FOR:
            return  # others reach us
        if _is_ipv6(address) != _is_ipv6(mine):
            return  # it finds a path, and others may not have that family
        if self._seen is None or self._seen[0] != address:
            self._seen = (address, {})
        observers = self._seen[1]
        observers[observer.name] = None
        if len(observers) >= min(OBSERVERS, max(1, len(membership.others()))):
            self._seen = None
            membership.move(address)

    def _call_later(self, to: Destination, times: int, now: int) -> None:
        """Call a member again, so many times, since a call or its answer may get lost."""

        def call(now: int) -> None:
            self._reconnect.call(to)
            if times > 1:
                self._call_later(to, times - 1, now)

        self._timers.set("guess", now + GUESSED_FOR // 2, call)

    def _find_path(self, known: Claim, source: Address, now: int) -> None:
        """Send to a member where its datagrams come from, once it has answered a call there: the
        source of a datagram alone can be forged.
        """
        if self.paths.get(known.address) == source:
            return
        if self._reconnect.latest_answer == (known.name, source):
            if len(self.paths) >= MAX_MEMBERS:
                self.paths.clear()
            self.paths[known.address] = source
        elif "path" not in self._timers:
            self._timers.set("path", now + self._timing.gossip_interval, lambda _: None)
            self._reconnect.call(Recipient(source, known.name))


def _is_better(seen: Address, guessed: Address, observer: Address) -> bool:
    """Whether an address at which an observer sees us is likely to lead all others to us."""
    if seen.port != guessed.port:
        return False  # a proxy between us gives each caller a port, which leads others nowhere
    if _is_loopback(seen) and not _is_loopback(guessed):
        return False  # the observer is on this machine
    # An observer that has the family of the guess as well shows no error by using the other one.
    return _is_ipv6(seen) == _is_ipv6(guessed) or _is_ipv6(observer) != _is_ipv6(guessed)


def _is_ipv6(address: Address) -> bool:
    return ":" in address.host


def _is_loopback(address: Address) -> bool:
    return ip_address(address.host).is_loopback
