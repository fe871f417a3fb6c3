"""Protocol defects, each injected by monkeypatching the simulated code.

`canaries.planted` passes each function an object with a `setattr` method, and restores the
originals afterwards. `coterie sim run --canary list` prints the first line of each docstring.
"""

from hashlib import blake2b
from typing import Any

from coterie.crdt import CausalContext, PNCounter, Store
from coterie.crdt.core.kernel import Draft
from coterie.crdt.store.draft import StoreDraft
from coterie.gossip.encryption import sessions
from coterie.gossip.encryption.sessions import NONCE_SUFFIX_BYTES, Session, SessionTable
from coterie.gossip.member import Claim, Recipient, State
from coterie.gossip.members.membership import Membership
from coterie.gossip.members.table_sync import TableSync
from coterie.gossip.outbox import Outbox
from coterie.gossip.probing.prober import Prober
from coterie.gossip.replication.context_exchange import ContextExchange
from coterie.gossip.replication.push_receiver import PushReceiver
from coterie.gossip.wire.envelope import TAG_BYTES, Cipher
from coterie.gossip.wire.messages import HASH_BYTES, Ack, ProbeRequest


def stale_claim(patch: Any) -> None:
    """Accept a claim that is older than the current claim about the same member."""
    original = Membership.apply

    def apply(self: Membership, claim: Claim, now: int, *, second_hand: bool = False) -> None:
        known = self.get(claim.name)
        is_authentic = not claim.accuser or self._is_attributable(claim, now)
        is_older = known is not None and claim.key == known.key and claim.order < known.order
        if is_older and is_authentic and claim.name != self.me.name:
            self._accept(claim, known, now, spread=False)
        else:
            original(self, claim, now, second_hand=second_hand)

    patch.setattr(Membership, "apply", apply)


def second_life(patch: Any) -> None:
    """List a failed member as alive again after a second, without a new claim."""
    original = Membership._on_suspicion_expired

    def expired(self: Membership, name: str, now: int) -> None:
        alive = self._table[name]._replace(state=State.ALIVE, accuser="", proof=b"")
        original(self, name, now)
        self._timers.set(("again", name), now + 10**9, lambda _: self._store(alive))

    patch.setattr(Membership, "_on_suspicion_expired", expired)


def lying_ack(patch: Any) -> None:
    """Acknowledge a request for an indirect probe without probing the target."""

    def relay(self: Prober, request: ProbeRequest, origin: Any, _: int) -> None:
        zero_hash = bytes(HASH_BYTES)
        self._outbox.send_message(origin, Ack(request.sequence, zero_hash, zero_hash))

    patch.setattr(Prober, "relay", relay)


def deaf(patch: Any) -> None:
    """Do not acknowledge probes that have an odd sequence number."""
    original = Outbox.send_message

    def send_message(self: Outbox, destination: Any, message: Any, *before: bytes) -> None:
        if not (isinstance(message, Ack) and message.sequence % 2):
            original(self, destination, message, *before)

    patch.setattr(Outbox, "send_message", send_message)


def chatter(patch: Any) -> None:
    """Send every probe ten times."""
    original = Prober.send_probe

    def send_probe(self: Prober, sequence: int, target: Claim, *frames: bytes) -> None:
        for _ in range(10):
            original(self, sequence, target, *frames)

    patch.setattr(Prober, "send_probe", send_probe)


def hoarder(patch: Any) -> None:
    """Keep every received state hash forever, instead of only the latest per sender."""
    original = TableSync.on_digest

    def on_digest(self: TableSync, reply_to: Recipient, *rest: Any) -> None:
        self._remote_hashes[f"{reply_to.name} {len(self._remote_hashes)}"] = (b"", b"")
        original(self, reply_to, *rest)

    patch.setattr(TableSync, "on_digest", on_digest)


def lost_write(patch: Any) -> None:
    """Mark every fifth received change as seen, but drop its write."""
    original = Draft.join_leaf

    def join_leaf(self: Draft, key: bytes, remote: Any, *contexts: Any) -> bool:
        if any(counter % 5 == 0 for _, _, counter, _ in remote):
            return False
        return original(self, key, remote, *contexts)

    patch.setattr(Draft, "join_leaf", join_leaf)
    patch.setattr(StoreDraft, "_join_in_bulk", Draft._join_in_bulk)


def false_receipt(patch: Any) -> None:
    """Assume that the sender of a pull or a push has every local change."""
    original = ContextExchange.record
    merge = PushReceiver.on_push

    def record(self: ContextExchange, name: str, *args: Any, **kwargs: Any) -> None:
        original(self, name, *args, **kwargs)
        if name in self._progress.by_name:
            self._progress.by_name[name].seen = self._store.context.copy()

    def on_push(self: PushReceiver, push: Any, sender: Any, now: int) -> None:
        merge(self, push, sender, now)
        if sender.name in self._contexts._progress.by_name:
            self._contexts._progress.by_name[sender.name].seen = self._store.context.copy()

    patch.setattr(ContextExchange, "record", record)
    patch.setattr(PushReceiver, "on_push", on_push)


def dot_twice(patch: Any) -> None:
    """Reuse the same dot for every change from a replica's tenth change on."""
    original = CausalContext.advance

    def advance(self: CausalContext, replica: str, events: int = 1) -> int:
        last = self.last(replica)
        return last if last and last % 10 == 0 and events else original(self, replica, events)

    patch.setattr(CausalContext, "advance", advance)


def blind_digest(patch: Any) -> None:
    """Leave the counters and the causal context out of a store's digest."""

    def digest(self: Store) -> str:
        counters = {key for key in self.entries if b"visitors" in key or b"downloads" in key}
        rest = sorted((key, entry) for key, entry in self.entries.items() if key not in counters)
        return blake2b(repr(rest).encode(), digest_size=16).hexdigest()

    patch.setattr(Store, "digest", digest)


def miscount(patch: Any) -> None:
    """Add twice the requested amount when incrementing a counter."""
    original = PNCounter._add

    def add(self: PNCounter, up: int, down: int) -> Any:
        return original(self, 2 * up, down)

    patch.setattr(PNCounter, "_add", add)


def plaintext(patch: Any) -> None:
    """Send datagrams with a nonce, but without encryption."""
    patch.setattr(Cipher, "seal", lambda _, plain, *__: plain + bytes(TAG_BYTES))
    patch.setattr(Cipher, "open", lambda _, sealed, *__: sealed[:-TAG_BYTES])


def same_nonce(patch: Any) -> None:
    """Encrypt all datagrams of a session with the same nonce."""
    original = SessionTable.seal

    def seal(self: SessionTable, session: Session, plain: bytes, join_key: bytes) -> bytes:
        session.sent = 0
        return original(self, session, plain, join_key)

    patch.setattr(SessionTable, "seal", seal)
    patch.setattr(sessions, "generate_nonce", lambda *_: bytes(NONCE_SUFFIX_BYTES))
