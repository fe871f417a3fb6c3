"""Changes of the keyring, and how all members get the latest one.

Each datagram of a pair says which keyring its sender has, by a number. A member that hears of
another one sends its own, so the later one spreads as fast as any news, and each member knows who
has it.

*Who is dropped.* A member that takes over a keyring drops all that it does not name: they are
listed as departed, and what they say is not opened. They come back by a valid secret. Of members
with another keyring, only claims about those that the own one names are taken: else they would
bring back who was expelled.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from hashlib import blake2b

from coterie.gossip.identity import member_id
from coterie.gossip.member import Claim, Recipient, State, public_key
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.messages import Claims, KeyringOf, Message, Opened, SecretOf, Table

from .keyring import Expulsion, Keyring, decode, is_in, later
from .secure_channel import Channel

AGAIN = SECOND // 2
"""The pause before a keyring is sent again to members that have another one."""

AT_ONCE = 256 * 1024
"""The most bytes of keyrings that are sent at a time; members pass them on."""


def secret_id(secret: bytes) -> bytes:
    """What tells a secret from others, and shows nothing of it."""
    return blake2b(secret, digest_size=4, person=b"coterie secret").digest()


class Keys:
    """The keyring of this member."""

    def __init__(self, shared: Shared, channel: Channel, keep: Callable[[bytes], None]) -> None:
        """`keep` saves the keyring for the next run."""
        self._membership = shared.membership
        self._timers = shared.timers.scope(Keys)
        self._random = shared.random.stream("keyring")
        self._outbox = shared.outbox
        self._troubles = shared.troubles
        self._channel = channel
        self._keep = keep
        self.secret = channel.secret
        """The one in the settings of this member, with which its next run starts."""
        self._marks: dict[str, int] = {}
        """The keyring of each member, by what it said last."""
        self.settings: dict[str, bytes] = {}
        """The ids of the secrets in the settings of members that were asked."""

    @property
    def ring(self) -> Keyring:
        """The latest keyring."""
        return self._channel.ring

    def was_removed(self, secret: bytes) -> bool:
        """Whether this secret was valid, as far as that is remembered."""
        return secret in self._channel.removed

    @property
    def are_outdated(self) -> bool:
        """Whether the secret in the settings was removed."""
        return self.was_removed(self.secret)

    def others(self) -> list[str]:
        """The running members that have another keyring, as far as is known."""
        mark = self._channel.mark
        others = self._membership.others()
        if not mark:  # members of earlier releases have the first one, and do not say so
            others = [other for other in others if public_key(other.more)]
        return [other.name for other in others if self._marks.get(other.name) != mark]

    def earlier(self) -> list[str]:
        """The running members of releases that know no keyrings."""
        return [other.name for other in self._membership.others() if not public_key(other.more)]

    def forget(self, name: str) -> None:
        """A member is gone or restarted."""
        self._marks.pop(name, None)
        self.settings.pop(name, None)

    @property
    def was_expelled(self) -> bool:
        """Whether this member was expelled, and let in again by a valid secret: no keyring counts
        that it makes.
        """
        return is_in(self._membership.me.key, self.ring.out)

    def are_expelled(self, names: Collection[str]) -> bool:
        """Whether the keyring has all members of these names out."""
        named = [claim for claim in self._known() if claim.name in names]
        return all(is_in(claim.key, self.ring.out) for claim in named)

    # What others say.

    def hear(self, opened: Opened, back: Recipient, now: int) -> Opened:
        """Note which keyring a member has. Returns what it may say with that one."""
        mark = opened.recipient
        self._marks[opened.sender] = mark
        if mark == self._channel.mark:
            return opened
        if self.ring.version and ("keyring", opened.sender) not in self._timers:
            self._timers.set(("keyring", opened.sender), now + AGAIN, lambda _: None)
            self._outbox.send_message(back, KeyringOf(self.ring.encode()))
        said = [self.believed(message, *opened[:2]) for message in opened.messages]
        return opened._replace(messages=said)

    def believed(self, message: Message, sender: str, epoch: int) -> Message:
        """What counts of a message of this member in this boot."""
        if not isinstance(message, Claims | Table) or not self.ring.version:
            return message
        if self._marks.get(sender) == self._channel.mark:
            return message
        claims = tuple(c for c in message.claims if self._counts(c, sender, epoch))
        return message._replace(claims=claims)

    def _counts(self, claim: Claim, sender: str, epoch: int) -> bool:
        """Whether this counts from a member with another keyring. What it says of itself does: it
        was let in, and may be who made the later keyring.
        """
        itself = (claim.name, claim.epoch) == (sender, epoch) and not claim.accuser
        return itself or member_id(claim.key) in self.ring.stay

    def on_keyring(self, message: KeyringOf, back: Recipient, now: int) -> None:
        """Another member has this keyring."""
        try:
            other = decode(message.keyring)
        except ValueError:
            raise Dropped("malformed") from None
        if not other.is_genuine:
            raise Dropped("forged")
        if self.ring.version and not self._knows(other.author):
            return  # whoever passes it on may have it from somebody who was expelled
        won = later(self.ring, other, self._membership.identity)
        if won != self.ring:
            self._take(won, now)
        self._outbox.send(back)  # it says which one we have

    def _knows(self, author: bytes) -> bool:
        """Whether the author of a keyring is a member, or was one when ours was made."""
        claims = self._membership.claims()
        listed = any(c.key == author and c.state is not State.LEFT for c in claims)
        return listed or member_id(author) in self.ring.stay

    def _take(self, ring: Keyring, now: int) -> None:
        for absent in self._membership.absent():
            if member_id(absent.key) not in ring.stay:
                self._membership.expel(absent, now)
        own, was_outdated = self.ring, self.are_outdated
        self._channel.change(ring)
        self._keep(self._channel.saved())
        if ring.closed:
            self._troubles.tell("closed", now)
        elif own.version >= ring.version and {*own.secrets} - {*ring.secrets}:
            self._troubles.tell("secret lost", now)  # both were changed at once
        if self.are_outdated and not was_outdated:
            self._troubles.tell("outdated", now)
        me, claims = self._membership.me, self._membership.claims()
        gone = [c for c in claims if c.key != me.key and not self._remains(c)]
        self._channel.pairs.shut_others({public_key(c.more) for c in claims if c not in gone})
        for claim in gone:
            self._membership.expel(claim, now)

    def _remains(self, claim: Claim) -> bool:
        """Whether the keyring names a member, or it has shown us a valid secret."""
        if member_id(claim.key) in self.ring.stay:
            return True
        shown = self._channel.has_shown_secret(public_key(claim.more))
        return shown and not is_in(claim.key, self.ring.out)

    # What an operator changes.

    def save(self) -> None:
        """Save the keyring again, to see whether that is possible."""
        self._keep(self._channel.saved())

    def add(self, secret: bytes, now: int) -> None:
        """Let a further secret in; the only one, if nobody new gets in with the others."""
        former = () if self.ring.closed else self.ring.secrets
        if secret not in former:
            self._make((*former, secret), now)

    def remove(self, secret: bytes, now: int) -> None:
        """Let nobody in with this secret any more. The last one stays."""
        left = tuple(each for each in self.ring.secrets if each != secret)
        if left and left != self.ring.secrets:
            self._make(left, now)

    def expel(self, names: Collection[str], secret: bytes, now: int) -> None:
        """Make this the only secret, and give it to all members but these."""
        gone = [c for c in self._known() if c.name in names]
        out = frozenset(Expulsion(member_id(claim.key), claim.epoch) for claim in gone)
        self._make((secret,), now, out)

    def _known(self) -> list[Claim]:
        """All members, also departed ones and those that an earlier run knew."""
        return [*self._membership.claims(), *self._membership.absent()]

    def _stays(self, claim: Claim) -> bool:
        """Whether the next keyring names a member. One that left by itself may come back; one that
        was expelled has to be let in before.
        """
        if claim.state is State.LEFT and claim.accuser:
            return False
        return claim.state.running or not is_in(claim.key, self.ring.out)

    def _make(
        self, secrets: tuple[bytes, ...], now: int, out: frozenset[Expulsion] = frozenset()
    ) -> None:
        """Make the next keyring, and send it to all members that stay."""
        gone = {expulsion.member for expulsion in out}
        stay = frozenset([member_id(c.key) for c in self._known() if self._stays(c)]) - gone
        version, out = self.ring.version + 1, self.ring.out | out
        ring = Keyring(secrets, version, stay=stay, out=out)
        self._take(ring.signed(self._membership.identity), now)
        self._spread(now)

    def _spread(self, now: int) -> None:
        """Send the keyring to all that have another one, until nobody has."""
        others = self.others()
        if others:
            message = KeyringOf(self.ring.encode())
            many = max(1, AT_ONCE // len(message.keyring))
            for name in self._random.sample(others, min(many, len(others))):
                other = self._membership.get(name)
                assert other is not None
                self._outbox.send_message(other, message)
            self._timers.set("keyring", now + AGAIN, self._spread)

    # What is in the settings of members.

    def ask(self) -> None:
        """Ask all running members which secret is in their settings."""
        self.settings.clear()
        self.ask_again()

    def ask_again(self) -> None:
        """Ask those that have not answered."""
        silent = self.silent()
        for other in self._membership.others():
            if other.name in silent:
                self._outbox.send_message(other, SecretOf(b""))

    def silent(self) -> list[str]:
        """Those that have not answered. Members of earlier releases cannot."""
        others = self._membership.others()
        asked = [other.name for other in others if public_key(other.more)]
        return [name for name in asked if name not in self.settings]

    def on_secret(self, message: SecretOf, back: Recipient) -> None:
        """A member asks for that, or answers."""
        if message.id:
            self.settings[back.name] = message.id
        else:
            self._outbox.send_message(back, SecretOf(secret_id(self.secret)))
