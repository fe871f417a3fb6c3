"""Pairs: two members have a key of their own, so that nobody else reads, forges or repeats what one
tells the other.

    e, E     an X25519 pair of this boot. E is in the member's signed record, and e in memory alone
    shared   X25519(e, E of the other)
    pair     40 bytes of BLAKE2b(E of the sender | E of the receiver, key = shared, "coterie pair"):
             32 are the key of this direction, and 8 are its hint
    chance   10 bytes of BLAKE2b(plain bytes, key = the pair's, salt = 16 random bytes, "coterie
             nonce")
    nonce    hint | number (6) | chance

*Nobody waits for a handshake.* The sender introduces itself, by its E, until a datagram of the pair
has come back. That is sealed with the key of a secret, so without the secret there is nothing to
compute on, whatever the computer.

*Repetitions.* Each number is taken once, and counts when the datagram has opened. A pair is known
for as long as our E, also when the other member has gone: so a repeated introduction does not begin
it anew.

*Snapshots.* Two copies of a running machine may draw the same random numbers, so the chance depends
on the text, too. And a member that learns that it was declared failed renews its E: after a restore
its numbers may be used up.

The secret is not in the key of a pair, so changing secrets disturbs no pair.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from hashlib import blake2b

from nacl.bindings import crypto_scalarmult, crypto_scalarmult_base
from nacl.exceptions import RuntimeError as SodiumError

from coterie.gossip.wire.envelope import (
    HEAD_BYTES,
    INTRODUCTION,
    KEY_BYTES,
    MAX_DATAGRAM,
    OVERHEAD,
    PAIR,
    TAG_BYTES,
    Cipher,
    Dropped,
    drawn_nonce,
)

HINT_BYTES = 8
NUMBER_BYTES = 6
CHANCE_BYTES = 10
INTRODUCED_BYTES = KEY_BYTES + TAG_BYTES
"""What an introduction has more than another datagram."""

WINDOW = 1024
"""How far behind the greatest number a datagram may arrive. Further ones are taken for repeated."""

_WINDOW_BITS = (1 << WINDOW) - 1

PAIRS_MAX = 32768
"""The most pairs that are known, four times as many as there can be members: each boot has another
E. The oldest is dropped beyond that."""


class Pair:
    """This member and one other, with one E of each."""

    __slots__ = (
        "answered", "call_key", "hint", "is_shut", "key", "other", "own", "sent", "speaker",
        "taken", "their_hint", "their_key", "top",
    )  # fmt: skip

    def __init__(self, private: bytes, own: bytes, other: bytes) -> None:
        shared = _agreed(private, other)
        self.own, self.other = own, other
        self.key, self.hint = _direction(shared, own, other)
        self.their_key, self.their_hint = _direction(shared, other, own)
        self.sent = 0
        self.answered = False
        """Whether the other one knows our E: a datagram of this pair has come back."""
        self.is_shut = True
        """Whether nothing counts that the other one says, unless it introduces itself."""
        self.call_key = b""
        """The key of the call with which the other one introduced itself, and which it knows."""
        self.speaker = ("", 0)
        """The name and the boot of the other, as its record with this E has them."""
        self.top = self.taken = 0
        """The greatest number that was taken, and a bit for each of the `WINDOW` up to it."""

    def is_new(self, number: int) -> bool:
        """Whether no datagram with this number was taken, as far as that is known."""
        back = self.top - number
        return back < 0 or (back < WINDOW and not self.taken >> back & 1)

    def take(self, number: int) -> None:
        """A datagram with this number has opened."""
        ahead = number - self.top
        if ahead > 0:
            self.taken = (self.taken << ahead | 1) & _WINDOW_BITS if ahead < WINDOW else 1
            self.top = number
        else:
            self.taken |= 1 << -ahead


def _agreed(private: bytes, other: bytes) -> bytes:
    try:
        return crypto_scalarmult(private, other)
    except SodiumError:  # an E that gives the same secret with everybody: it harms its owner
        return bytes(KEY_BYTES)


def _direction(shared: bytes, sender: bytes, receiver: bytes) -> tuple[bytes, bytes]:
    """The key of the datagrams from one member to another, and their hint."""
    size = KEY_BYTES + HINT_BYTES
    both = blake2b(sender + receiver, key=shared, digest_size=size, person=b"coterie pair").digest()
    return both[:KEY_BYTES], both[KEY_BYTES:]


class Pairs:
    """The pairs of this member."""

    def __init__(self, entropy: Callable[[int], bytes]) -> None:
        self._entropy = entropy
        self._cipher = Cipher()
        self._privates: list[tuple[bytes, bytes]] = []
        """Our latest X25519 pairs, the newest first, each with its public key."""
        self._pairs: dict[tuple[bytes, bytes], Pair] = {}
        """By our E and that of the other one."""
        self._hints: dict[bytes, Pair] = {}
        self.public = b""
        """Our E, which is in our record."""
        self.renew()

    def renew(self) -> bytes:
        """Make another E. The former one still opens what is on its way."""
        private = self._entropy(KEY_BYTES)
        self.public = crypto_scalarmult_base(private)
        self._privates = [(private, self.public), *self._privates[:1]]
        own = [public for _, public in self._privates]
        self._forget([pair for pair in self._pairs.values() if pair.own not in own])
        return self.public

    def to(self, other: bytes) -> Pair:
        """The pair with the member that has this E. A new one is shut."""
        pair = self._pairs.get((self.public, other))
        if pair is None:
            pair = Pair(self._privates[0][0], self.public, other)
            self._add(pair)
        return pair

    def _add(self, pair: Pair) -> None:
        self._pairs[pair.own, pair.other] = pair
        if len(self._pairs) > PAIRS_MAX:
            self._forget([next(iter(self._pairs.values()))])

    def shut_others(self, stay: Collection[bytes]) -> None:
        """All members but those with these E have to introduce themselves anew. The numbers that
        were taken stay, or what they said could be repeated.
        """
        for pair in self._pairs.values():
            if pair.other not in stay:
                pair.answered, pair.call_key, pair.speaker = False, b"", ("", 0)
                pair.is_shut = True
                self._hints.pop(pair.their_hint, None)

    def open_to(self, pair: Pair) -> None:
        """From now on, it counts what the other member says."""
        pair.is_shut = False
        self._hints[pair.their_hint] = pair

    def _forget(self, gone: Iterable[Pair]) -> None:
        for pair in gone:
            del self._pairs[pair.own, pair.other]
            self._hints.pop(pair.their_hint, None)

    def seal(self, pair: Pair, plain: bytes, call_key: bytes) -> bytes:
        """The datagram for the other member; we introduce ourselves with the key of a call."""
        number = pair.sent = pair.sent + 1
        key, chance = pair.key, drawn_nonce(self._entropy, pair.key, plain, CHANCE_BYTES)
        nonce = pair.hint + number.to_bytes(NUMBER_BYTES, "big") + chance
        if pair.answered:
            return PAIR + nonce + self._cipher.seal(plain, PAIR, nonce, key)
        first = self._cipher.seal(pair.own, INTRODUCTION, nonce, pair.call_key or call_key)
        return INTRODUCTION + nonce + first + self._cipher.seal(plain, INTRODUCTION, nonce, key)

    def open(
        self, datagram: bytes, call_keys: Callable[[], Iterable[bytes]]
    ) -> tuple[bytes, Pair, int]:
        """The plain bytes, the pair and the number of a datagram that nobody has taken yet;
        `Dropped` for any other. It counts when it is given to `take`.
        """
        form, nonce = datagram[:1], datagram[1:HEAD_BYTES]
        sealed, least = datagram[HEAD_BYTES:], OVERHEAD
        if form == INTRODUCTION:
            sealed, least = sealed[INTRODUCED_BYTES:], OVERHEAD + INTRODUCED_BYTES
        if not least < len(datagram) <= MAX_DATAGRAM:
            raise Dropped("size")
        pair = self._hints.get(nonce[:HINT_BYTES])
        first = datagram[HEAD_BYTES : HEAD_BYTES + INTRODUCED_BYTES]
        if pair is None:
            if form == PAIR:
                raise Dropped("unpaired")
            pair = self._introduced(first, nonce, call_keys())
        elif form == INTRODUCTION and all(
            self._cipher.open(first, form, nonce, key) != pair.other
            for key in {pair.call_key, *call_keys()} - {b""}
        ):
            raise Dropped("unopened")  # altered on its way
        number = int.from_bytes(nonce[HINT_BYTES : HINT_BYTES + NUMBER_BYTES], "big")
        if not pair.is_new(number):
            raise Dropped("repeated")
        plain = self._cipher.open(sealed, form, nonce, pair.their_key)
        if plain is None:
            raise Dropped("unopened")
        return plain, pair, number

    def take(self, pair: Pair, number: int) -> None:
        """A datagram of this pair counts: it is never opened again."""
        if pair.is_shut:
            self._add(pair)
            self.open_to(pair)
        pair.take(number)
        pair.answered = True

    def _introduced(self, first: bytes, nonce: bytes, call_keys: Iterable[bytes]) -> Pair:
        """The pair with a member that introduces itself."""
        for call_key in call_keys:
            other = self._cipher.open(first, INTRODUCTION, nonce, call_key)
            if other is None:
                continue
            for private, own in self._privates:
                pair = self._pairs.get((own, other)) or Pair(private, own, other)
                if pair.their_hint == nonce[:HINT_BYTES]:
                    pair.call_key = call_key
                    return pair
            raise Dropped("unpaired")  # it is for an earlier boot, or for another member
        raise Dropped("unopened")
