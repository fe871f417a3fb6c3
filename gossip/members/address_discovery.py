"""Address discovery: a member learns its externally visible address from its peers.

An advertised address can be wrong from the start. A process that binds to all interfaces has to
guess its address, and a process in a container does not know the address outside. An address can
also become wrong, for example when a NAT mapping expires or the host moves to a different network.
The affected member can still send, but datagrams to its advertised address are lost.

Peers therefore report the source address that they observe, in a `Seen` message. Only the member
itself can sign its claim, so the member decides when to advertise the observed address:

* immediately, if the current address is a recent guess;
* later, if the member has had to refute accusations and enough peers report the same address;
* never, if the address was configured.

A dual-stack member advertises a second address in the other IP family. The second address is used
when the local socket cannot send to the primary address, or when the member's last datagram came
from the second address. Probe retries go to both. A member with a single advertised address may
also send from the other family, in which case replies go to the source address.
"""

from __future__ import annotations

from enum import Enum
from ipaddress import ip_address

from coterie.gossip.effects import Effect, Straight, Transmit
from coterie.gossip.member import Address, Claim, Destination, Recipient, second_address
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.claims import encode_claim
from coterie.gossip.wire.messages import encode_claims, encode_observed_address

from .membership import MAX_MEMBERS
from .reconnect import Reconnect

MIN_OBSERVERS = 2
"""Number of peers that must report the same address before it is adopted, or all peers in a smaller
cluster. A single peer could otherwise redirect this member's traffic anywhere.
"""

UNREACHABLE_WINDOW_NS = 30 * SECOND
"""How long after a refutation this member assumes that its address may be unreachable."""

GUESS_WINDOW_NS = SECOND
"""How long after first contact a single report can correct a guessed address. The first responses
arrive within this window. Later reports may come from a network that only some members can reach.
"""


ADDRESS_RETRANSMITS = 3
"""How many times a corrected address is resent to the peer that reported it. The two members cannot
communicate until the peer has the new address.
"""


class AddressFrom(Enum):
    """The source of a member's advertised address, which determines when the address may change."""

    CONFIGURATION = "configuration"
    """Set by an operator. The address never changes."""
    SOCKET = "socket"
    """The socket's bind address. The address changes only if peers cannot reach it."""
    GUESS = "guess"
    """A guess, because the socket is bound to all interfaces. The first peer may correct it."""


class AddressDiscovery:
    """Reports observed addresses to peers, corrects the local address and routes by IP family."""

    def __init__(
        self,
        shared: PeerContext,
        reconnect: Reconnect,
        address_from: AddressFrom,
        *,
        one_family: bool,
    ) -> None:
        """Set `one_family` if the socket can only send to the IP family of the local address."""
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(AddressDiscovery)
        self._outbox = shared.outbox
        self._reconnect = reconnect
        self._address_from = address_from
        self._one_family = one_family
        self._guessed_until: int | None = None
        self._reported: tuple[str, Address] | None = None
        self._candidate: tuple[Address, dict[str, None]] | None = None
        self.paths: dict[Address, Address] = {}
        """Maps an advertised address to the address in the other IP family to use instead."""

    def send_member_record(self, reply_to: Recipient, known: Claim) -> None:
        """Send a member the `known` claim about itself, and its source address if different."""
        frames = [encode_claims([encode_claim(known)])]
        if reply_to.address != known.address:
            frames.append(encode_observed_address(reply_to.address))
        self._outbox.send(reply_to, *frames)

    def on_observed_address(self, address: Address, sender: str, _now: int) -> None:
        """Record that `sender` observes this member at `address`.

        `on_datagram` acts on the report after the rest of the datagram has been processed. If the
        sender is still unknown, the report waits for the sender's next datagram.
        """
        self._reported = (sender, address)

    def on_datagram(self, sender: str, source: Address, now: int, *, aside: bool) -> None:
        """Update the local address and the path to `sender` after a datagram has been processed.

        `aside` means that the datagram arrived on a temporary join port, so any address that the
        sender observed is not the gossip address.
        """
        if aside:
            self._reported = None
        known = self._membership.get(sender)
        if known is None:
            return
        reported = None
        if self._reported is not None and self._reported[0] == sender:
            reported, self._reported = self._reported[1], None
        if aside:
            if self._is_guess(now):
                # A join request from the gossip port lets the sender observe the real address.
                self._reconnect.send_join(known)
            return
        if reported is not None and reported != self._membership.me.address:
            self._maybe_adopt_address(reported, known, source, now)
        if self._guessed_until is None:
            self._guessed_until = now + GUESS_WINDOW_NS
            if self._address_from is AddressFrom.GUESS:
                self._schedule_join_requests(Recipient(source, sender), 1, now)
        if known.address != source:
            if source == second_address(known.extensions):
                self.paths[known.address] = source
            elif _is_ipv6(known.address) != _is_ipv6(source):
                self._find_path(known, source, now)
        elif self.paths:
            self.paths.pop(source, None)

    def route_effects(self, effects: list[Effect]) -> list[Effect]:
        """Return `effects` with each datagram redirected to its recipient's working address."""
        return [
            effect._replace(destination=self._resolve(effect.destination))
            if isinstance(effect, Transmit) and type(effect) is not Straight
            else effect
            for effect in effects
        ]

    def _resolve(self, to: Address) -> Address:
        """Return the actual destination for a datagram sent to the advertised address `to`."""
        path = self.paths.get(to)
        if path is not None or not self._one_family:
            return path or to
        own_address = self._membership.me.address
        second_addresses = self._membership.second_addresses
        return to if _is_ipv6(to) == _is_ipv6(own_address) else second_addresses.get(to, to)

    def send_to_other_address(self, to: Claim) -> None:
        """Send a copy of the last queued datagram to the other address of `to`, if it has two."""
        second = self._membership.second_addresses.get(to.address)
        if second is not None and not self._one_family:
            last = self._outbox.effects[-1]
            assert isinstance(last, Transmit), "the last effect must be a datagram"
            other = to.address if self.paths.get(to.address) == second else second
            self._outbox.effects.append(Straight(last.datagram, other))

    def _is_guess(self, now: int) -> bool:
        """Return whether a single report may still correct the local address.

        A loopback address remains a guess indefinitely, because no remote host can reach it.
        """
        if self._address_from is not AddressFrom.GUESS:
            return False
        fresh = self._guessed_until is None or now < self._guessed_until
        return fresh or _is_loopback(self._membership.me.address)

    def _maybe_adopt_address(
        self, address: Address, observer: Claim, source: Address, now: int
    ) -> None:
        """Advertise the `address` reported by `observer`, if the evidence is sufficient."""
        membership = self._membership
        own_address = membership.me.address
        if self._address_from is AddressFrom.CONFIGURATION:
            return
        if self._is_guess(now) and _is_better(address, own_address, observer.address):
            self._guessed_until = now
            membership.move(address)
            reply_to = Recipient(source, observer.name)
            # Contact the observer directly, because it is still sending to the previous address.
            self._reconnect.send_join(reply_to)
            self._schedule_join_requests(reply_to, ADDRESS_RETRANSMITS, now)
            return
        if membership.refuted_at is None or now - membership.refuted_at > UNREACHABLE_WINDOW_NS:
            # Without a recent accusation, the current address evidently works.
            return
        if _is_ipv6(address) != _is_ipv6(own_address):
            # The observer will find its own path, and the remaining peers may not support this
            # family.
            return
        if self._candidate is None or self._candidate[0] != address:
            self._candidate = (address, {})
        observers = self._candidate[1]
        observers[observer.name] = None
        if len(observers) >= min(MIN_OBSERVERS, max(1, len(membership.others()))):
            self._candidate = None
            membership.move(address)

    def _schedule_join_requests(self, to: Destination, count: int, now: int) -> None:
        """Send `count` more join requests to `to`, in case a request or its response is lost."""

        def send_join(now: int) -> None:
            self._reconnect.send_join(to)
            if count > 1:
                self._schedule_join_requests(to, count - 1, now)

        self._timers.set("guess", now + GUESS_WINDOW_NS // 2, send_join)

    def _find_path(self, known: Claim, source: Address, now: int) -> None:
        """Route datagrams for `known` to `source`, after verifying the address with a join request.

        The source address of a datagram can be spoofed, so it is not trusted without a response.
        """
        if self.paths.get(known.address) == source:
            return
        if self._reconnect.last_join_response == (known.name, source):
            if len(self.paths) >= MAX_MEMBERS:
                self.paths.clear()
            self.paths[known.address] = source
        elif "path" not in self._timers:
            self._timers.set("path", now + self._timing.gossip_interval, lambda _: None)
            self._reconnect.send_join(Recipient(source, known.name))


def _is_better(observed: Address, guessed: Address, observer: Address) -> bool:
    """Return whether `observed` is more likely than `guessed` to work for the whole cluster."""
    if observed.port != guessed.port:
        # A proxy assigns a port per connection, and such a port is useless to third parties.
        return False
    if _is_loopback(observed) and not _is_loopback(guessed):
        # The observer runs on the same host.
        return False
    # A report in the other IP family does not disprove the guess if the observer itself advertises
    # the guessed family.
    return _is_ipv6(observed) == _is_ipv6(guessed) or _is_ipv6(observer) != _is_ipv6(guessed)


def _is_ipv6(address: Address) -> bool:
    return ":" in address.host


def _is_loopback(address: Address) -> bool:
    return ip_address(address.host).is_loopback
