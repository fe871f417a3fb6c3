"""Defects in the protocols, each planted by replacing functions of the simulated code.

`canaries.planted` gives every function a `setattr`, and puts the originals back later. The first
line of its docstring is what `coterie sim run --canary list` prints.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any

from coterie.crdt import CausalContext, PNCounter, Store
from coterie.crdt.kernel import Kernel
from coterie.gossip.encryption import sessions as pairs
from coterie.gossip.encryption.sessions import CHANCE_BYTES, Pair, Pairs
from coterie.gossip.member import Claim, Recipient, State
from coterie.gossip.members.anti_entropy import AntiEntropy
from coterie.gossip.members.membership import Membership
from coterie.gossip.outbox import Outbox
from coterie.gossip.probing.prober import Prober
from coterie.gossip.replication.push_pull import Replication
from coterie.gossip.wire.envelope import TAG_BYTES, Cipher
from coterie.gossip.wire.messages import HASH_BYTES, Ack, ProbeRequest


def stale_claim(patch: Any) -> None:
    """Members accept a claim that is older than the one they have."""
    honest = Membership.apply

    def apply(self: Membership, claim: Claim, now: int, *, hearsay: bool = False) -> None:
        known = self.get(claim.name)
        genuine = not claim.accuser or self._attributable(claim, now)
        if (
            claim.name != self.me.name
            and known is not None
            and (claim.key, genuine) == (known.key, True)
            and claim.order < known.order
        ):
            self._accept(claim, known, now, spread=False)
        else:
            honest(self, claim, now, hearsay=hearsay)

    patch.setattr(Membership, "apply", apply)


def second_life(patch: Any) -> None:
    """A failed member is listed as alive again after a second, without a new claim of its own."""
    honest = Membership._suspicion_expired

    def expired(self: Membership, name: str, now: int) -> None:
        alive = self._table[name]._replace(state=State.ALIVE, accuser="", proof=b"")
        honest(self, name, now)
        self._timers.set(("again", name), now + 10**9, lambda _: self._store(alive))

    patch.setattr(Membership, "_suspicion_expired", expired)


def lying_ack(patch: Any) -> None:
    """A member that is asked for an indirect probe acknowledges it without probing the target."""

    def relay(self: Prober, request: ProbeRequest, origin: Any, _: int) -> None:
        nothing = bytes(HASH_BYTES)
        self._outbox.send_message(origin, Ack(request.sequence, nothing, nothing))

    patch.setattr(Prober, "relay", relay)


def deaf(patch: Any) -> None:
    """Members do not answer probes with an odd sequence number."""
    honest = Outbox.send_message

    def send_message(self: Outbox, destination: Any, message: Any, *before: bytes) -> None:
        if not (isinstance(message, Ack) and message.sequence % 2):
            honest(self, destination, message, *before)

    patch.setattr(Outbox, "send_message", send_message)


def chatter(patch: Any) -> None:
    """Members send every probe ten times."""
    honest = Prober.send_probe

    def send_probe(self: Prober, sequence: int, target: Claim, *frames: bytes) -> None:
        for _ in range(10):
            honest(self, sequence, target, *frames)

    patch.setattr(Prober, "send_probe", send_probe)


def hoarder(patch: Any) -> None:
    """Members keep every state hash that they receive for ever, instead of one for each sender."""
    honest = AntiEntropy.on_digest

    def on_digest(self: AntiEntropy, back: Recipient, *rest: Any) -> None:
        self._heard[f"{back.name} {len(self._heard)}"] = (b"", b"")
        honest(self, back, *rest)

    patch.setattr(AntiEntropy, "on_digest", on_digest)


def lost_write(patch: Any) -> None:
    """Members mark every fifth change that they receive as seen, and drop its write."""
    honest = Kernel._join_leaf

    def join_leaf(self: Kernel, key: bytes, theirs: Any, mark: Any, known: CausalContext) -> bool:
        if any(counter % 5 == 0 for _, _, counter, _ in theirs):
            return False
        return honest(self, key, theirs, mark, known)

    patch.setattr(Kernel, "_join_leaf", join_leaf)


def false_receipt(patch: Any) -> None:
    """A member that sends a pull or a delta counts as holding every change that is here."""
    honest = Replication._note

    def note(self: Replication, name: str, epoch: int, context: CausalContext, now: int) -> None:
        honest(self, name, epoch, context, now)
        if name in self._seen:
            self._seen[name] = self._store.context.copy()

    patch.setattr(Replication, "_note", note)


def dot_twice(patch: Any) -> None:
    """From its tenth change on, a replica gives every change the same dot."""
    honest = CausalContext.advance

    def advance(self: CausalContext, replica: str, events: int = 1) -> int:
        last = self.last(replica)
        return last if last and last % 10 == 0 and events else honest(self, replica, events)

    patch.setattr(CausalContext, "advance", advance)


def blind_digest(patch: Any) -> None:
    """The digest of a store leaves out its counters and its causal context."""

    def digest(self: Store) -> str:
        counters = {b for b in self.entries if b"visitors" in b or b"downloads" in b}
        rest = sorted((key, entry) for key, entry in self.entries.items() if key not in counters)
        return blake2b(repr(rest).encode(), digest_size=16).hexdigest()

    patch.setattr(Store, "digest", digest)


def miscount(patch: Any) -> None:
    """An increment adds twice its amount to the counter."""
    honest = PNCounter._add

    def add(self: PNCounter, up: int, down: int) -> Any:
        return honest(self, 2 * up, down)

    patch.setattr(PNCounter, "_add", add)


def plaintext(patch: Any) -> None:
    """Datagrams carry a nonce, but are not encrypted."""
    patch.setattr(Cipher, "seal", lambda _, plain, *__: plain + bytes(TAG_BYTES))
    patch.setattr(Cipher, "open", lambda _, sealed, *__: sealed[:-TAG_BYTES])


def same_nonce(patch: Any) -> None:
    """All datagrams of a pair are sealed with the same nonce."""
    honest = Pairs.seal

    def seal(self: Pairs, pair: Pair, plain: bytes, call_key: bytes) -> bytes:
        pair.sent = 0
        return honest(self, pair, plain, call_key)

    patch.setattr(Pairs, "seal", seal)
    patch.setattr(pairs, "drawn_nonce", lambda *_: bytes(CHANCE_BYTES))
