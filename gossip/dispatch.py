"""Dispatch of messages: each goes to the protocol machine that handles it.

Probes are answered here, because an answer carries the hashes of this member's data and member
table, as a probe does: so any two members that exchange datagrams notice whether they differ.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

from .auto_naming import TELL_AFTER, SpareNames
from .clone_detection import Copies
from .cluster_clock import CommonClock, Reading
from .coordination.quota_borrowing import Shares
from .coordination.quota_grants import Quotas
from .encryption.keyring_sync import Keys
from .leave import Leave
from .member import ALIVE, LEFT, Address, Claim, Recipient, is_copied
from .members.address_discovery import Roaming
from .members.anti_entropy import AntiEntropy
from .members.membership import MAX_MEMBERS
from .members.reconnect import Reconnect
from .members.tag_sync import TagSync
from .peer_context import Shared
from .probing.coordinate_client import CoordinateClient
from .probing.prober import Prober
from .rate_limit import RateLimiter
from .readiness import Admissions
from .replication.push_pull import Replication
from .wire.claims import encode_claim
from .wire.envelope import Dropped
from .wire.messages import (
    Ack,
    Admission,
    AdmissionRequest,
    BaselineOf,
    BaselineWanted,
    Buckets,
    Claims,
    Compare,
    Compared,
    Delta,
    Fetch,
    Join,
    KeyringOf,
    Message,
    Nack,
    Opened,
    Piece,
    Position,
    Probe,
    ProbeRequest,
    Pull,
    QuotasOf,
    QuotasWanted,
    SecretOf,
    Section,
    Seen,
    ShareOf,
    ShareWanted,
    Table,
    TagsOf,
    TagsWanted,
    Want,
    decode_parcel,
    encode_claims,
    new_ack,
)
from .wire.user_messages import UserMessage

_UNDISPUTED = (ALIVE, LEFT)
"""States of a sender that is not told what is believed of it: there is nothing to refute."""

_COSTLY = frozenset({AdmissionRequest, BaselineWanted, Join, Buckets, ProbeRequest, TagsWanted})
"""The messages whose answer is larger than they are: a rate limit holds for each sender."""

_CONTEXTS = frozenset({Admission, Pull, Compared, Section, Delta})
"""The messages whose last field has a causal context, which may stand on a baseline."""

INTRODUCING_MAX = MAX_MEMBERS
"""The most unknown senders that are answered in a gossip interval: a process with the secret can
use a million names in one."""


class Dispatcher:
    """Hands the messages of datagrams to the machines."""

    def __init__(
        self,
        shared: Shared,
        *,
        replication: Replication,
        anti_entropy: AntiEntropy,
        reconnect: Reconnect,
        roaming: Roaming,
        coordinates: CoordinateClient,
        tags: TagSync,
        prober: Prober,
        leave: Leave,
        admissions: Admissions,
        quotas: Quotas,
        shares: Shares,
        spare_names: SpareNames | None,
        copies: Copies,
        users: Callable[[UserMessage, str, int, int], None],
        latest: Callable[[], bytes | None],
        drops: Counter[str],
        clock: CommonClock,
        keys: Keys,
    ) -> None:
        """`users` takes what is for users, with its sender, the sender's boot, and the time;
        `latest` gives what an answer is to tell of users' events, or mostly nothing; `drops` counts
        what is not taken in, by reason.
        """
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Dispatcher)
        self._outbox = shared.outbox
        self._replication = replication
        self._anti_entropy = anti_entropy
        self._reconnect = reconnect
        self._roaming = roaming
        self._coordinates = coordinates
        self._tags = tags
        self._prober = prober
        self._chunks = shared.outbox.chunks
        self._leave = leave
        self._admissions = admissions
        self._quotas = quotas
        self._shares = shares
        self._users = users
        self._latest = latest
        self._spare_names = spare_names
        self._copies = copies
        self._drops = drops
        self._rate_limiter = RateLimiter()
        self._epoch = 0  # of the sender of what is being taken in
        self._introducing = 0
        self._clock = clock
        self._keys = keys
        self._asked = "", 0
        """The last member that asked for our clock, and its question."""

    # Received.

    def take(self, datagram: Opened, back: Recipient, now: int) -> None:
        """Handle the messages of one datagram, which is answered `back` to its sender."""
        sender, epoch, _, messages, ignored = datagram
        if ignored:
            self._drops.update(ignored)
        if sender == self._membership.me.name:
            self._on_namesake(datagram, back, now)
            raise Dropped("own name")
        self._epoch = epoch
        for message in messages:
            if type(message) in _COSTLY:
                self._limit(sender, now)
        for message in messages:
            if type(message) is Probe:  # an idle cluster sends little else than these two
                self._on_probe(message, back, now)
            elif type(message) is Ack:
                self._on_ack(message, back, now)
            else:
                self._handle(message, back, now)
        known = self._membership.get(sender)
        if known is None or known.epoch != epoch or known.state not in _UNDISPUTED:
            self._introduce(known, back, epoch, now)

    def _on_namesake(self, datagram: Opened, back: Recipient, now: int) -> None:
        """A sender has our name: this process itself, if it was told to call its own address, or
        another one.
        """
        _, epoch, _, messages, _ = datagram
        source, me = back.address, self._membership.me
        rival = next(introductions(datagram), None)
        other_key = rival is not None and rival.key != me.key
        has_our_key = rival is not None and is_copied(rival, me)
        if epoch == me.epoch and not (other_key or has_our_key):
            return
        patience = 0
        calls = [message.call for message in messages if isinstance(message, Table)]
        has_answered = any(map(self._reconnect.has_called, calls))
        if has_answered and back.key:
            self._reconnect.introduce(back)  # so that it learns of us too
        if rival is not None and has_our_key:
            patience = TELL_AFTER  # by then, one of us has another key
            if has_answered:
                self._copies.answered(rival, now)
            else:
                self._copies.hear_of(rival, now)
        elif rival is not None and other_key:
            if self._spare_names is not None and self._spare_names.meet(rival, source, now):
                return
            if rival.epoch < me.epoch:
                self._admissions.on_namesake(source, now)
        self._membership.conflicts.add_rival(source, now, patience)
        for message in messages:
            if isinstance(message, Join):
                # It may know nobody else, and would call for ever without learning why.
                self._outbox.send_table(back, [me], 1, message.call)

    def _limit(self, sender: str, now: int) -> None:
        if not self._rate_limiter.allow(sender, now):
            raise Dropped("rate")

    def _introduce(self, known: Claim | None, back: Recipient, epoch: int, now: int) -> None:
        """Answer a sender that is unknown, or that is believed suspect or gone: it learns what is
        believed of it, and can refute.
        """
        key = ("introduce", back.name)
        if key in self._timers or self._membership.me.state is LEFT:
            return
        if self._introducing >= INTRODUCING_MAX:
            return
        newer = known is not None and known.epoch < epoch
        pause = self._timing.probe_interval if newer else self._timing.gossip_interval
        self._introducing += 1
        self._timers.set(key, now + pause, self._introduced)
        if known is not None and known.epoch == epoch:
            self._roaming.tell(back, known)
        elif known is None or newer:
            self._reconnect.call(back)

    def call_back(self, sender: Recipient, now: int) -> None:
        """Answer a member that knows this one by a former name: it hears of the present one."""
        self._introduce(None, sender, 0, now)

    def _introduced(self, _: int) -> None:
        self._introducing -= 1

    def _waits(self, message: Message, back: Recipient, now: int) -> bool:
        """Whether a message stands on a baseline that has to be asked for."""
        known, epoch = self._membership.get(back.name), self._epoch

        def handle(now: int) -> None:
            self._epoch = epoch
            self._handle(message, back, now)

        data: bytes = message[-1]  # type: ignore[assignment]
        return self._replication.baselines.holds_back(data, known, handle, now)

    def _handle(self, message: Message, back: Recipient, now: int) -> None:
        if type(message) in _CONTEXTS and self._waits(message, back, now):
            return
        source, sender, _ = back
        match message:
            case Piece():
                frame = self._chunks.on_piece(message, sender, source, now)
                if frame is not None:
                    self._on_parcel(frame, back, now)
            case Position():
                self._coordinates.on_position(message, sender)
                known = self._membership.get(sender)
                if known is not None and known.state.running and known.epoch == self._epoch:
                    self._clock.hear(sender, Reading(*message[1:]))
                self._asked = sender, message.question
            case ProbeRequest():
                self._prober.relay(message, back, now)
            case Nack():
                self._prober.on_nack(message, sender, now)
            case Claims():
                self._drops.update(message.ignored)
                for claim in message.claims:
                    self._membership.apply(claim, now)
            case Table():
                was_called = self._reconnect.has_called(message.call)
                self._reconnect.answered(message.call, sender, now)
                self._drops.update(message.ignored)
                for claim in message.claims:
                    self._membership.apply(claim, now, hearsay=claim.name != sender)
                known = self._membership.get(sender)
                if was_called and known is not None and known.epoch == self._epoch:
                    self._copies.answered(known, now)
                if was_called and back.key:
                    self._reconnect.introduce(back)
            case Join():
                former = self._membership.get(sender)
                self._membership.apply(message.claim, now)
                if back.key:  # nobody can repeat it, so the member runs
                    self._membership.rtt.latest[sender] = now
                if former is not None and _is_elsewhere(message.claim, former):
                    # Perhaps both run, and one of them is a copy: let each hear of the other.
                    self._prober.challenge(message.claim, former, now)
                # An address that is not in the claim gets an answer of one datagram: a replayed
                # `Join` must not aim a large one at a third party.
                whole = message.claim.is_at(source)
                self._anti_entropy.send_table(back, message.call, whole=whole)
            case Buckets():
                known = self._membership.get(sender)
                whole = known is not None and known.is_at(source)
                self._anti_entropy.send_difference(message, back, whole=whole)
            case Seen():
                self._roaming.seen(Address(message.host, message.port), sender, now)
            case AdmissionRequest():
                self._admissions.on_request(message, back, self._epoch)
            case Admission():
                self._admissions.on_admission(message, sender, self._epoch, now)
            case TagsWanted():
                self._tags.on_tags_wanted(message, sender)
            case TagsOf():
                self._membership.learn_tags(message.name, message.tags)
            case Pull():
                known = self._membership.get(sender)
                # The answer goes to the member's own address: a replayed `Pull` must not aim it at
                # a third party.
                if known is None or known.epoch != self._epoch:
                    return
                if not self._replication.on_pull(message, known, now):
                    self._drops["stale"] += 1
            case Compare() | Fetch():
                known = self._membership.get(sender)
                if known is None or known.epoch != self._epoch:
                    return
                if not self._replication.on_compare(message, known, now):
                    self._drops["stale"] += 1
            case Compared():
                self._replication.comparisons.on_compared(message, sender, now)
            case Section():
                self._replication.comparisons.on_section(message, sender, now)
            case BaselineWanted():
                known = self._membership.get(sender)
                if known is not None:  # the answer goes to its own address, as that to `Pull`
                    self._replication.baselines.on_wanted(message, known)
            case BaselineOf():
                self._replication.baselines.on_baseline(message, sender, now)
            case QuotasWanted() | QuotasOf() | ShareWanted() | ShareOf():
                self._on_limits(message, sender, now)
            case Delta():
                self._replication.on_delta(message, sender, self._epoch, now)
            case Want():
                self._chunks.on_want(message)
            case KeyringOf() | SecretOf() if not back.key:
                raise Dropped("unpaired")  # whoever has the secret could have sealed it
            case KeyringOf():
                self._keys.on_keyring(message, back, now)
            case SecretOf():
                self._keys.on_secret(message, back)
            case Probe() | Ack():
                raise Dropped("malformed")  # in a parcel: `take` has those of datagrams
            case _:
                self._users(message, sender, self._epoch, now)

    def _on_limits(
        self, message: QuotasWanted | QuotasOf | ShareWanted | ShareOf, sender: str, now: int
    ) -> None:
        """Handle what members ask and tell each other of exact limits."""
        known = self._membership.get(sender)
        if known is None or known.epoch != self._epoch:
            return
        match message:
            case QuotasWanted():
                self._quotas.on_wanted(message, known)
            case QuotasOf():
                self._quotas.on_quotas(message, known, now)
            case ShareWanted():
                self._shares.on_wanted(message, known, now)
            case ShareOf():
                self._shares.on_share(message, known, now)

    def _on_parcel(self, frame: bytes, back: Recipient, now: int) -> None:
        """Handle a frame that came in chunks."""
        message = decode_parcel(frame)
        if isinstance(message, Piece | Want):
            raise Dropped("malformed")
        if type(message) in _COSTLY:
            self._limit(back.name, now)
        self._handle(self._keys.believed(message, back.name, self._epoch), back, now)

    def _on_probe(self, probe: Probe, back: Recipient, now: int) -> None:
        sequence, target, data, table, turn = probe
        me, name = self._membership.me, back.name
        if target != me.name:
            self._drops["not for us"] += 1
            if back.key:  # it means us, by a former name
                self.call_back(back, now)
            return
        self._prober.probe_order.catch_up(turn)
        mine = self._replication.hash()
        before: list[bytes] = []
        position = self._coordinates.piggyback(name)
        if self._asked[1] and self._asked[0] == name:
            position = self._coordinates.with_clock(self._clock.answer(self._asked[1]))
            self._asked = "", 0
        if position is not None:  # before the `Ack`, which measures the round trip
            before.append(position)
        latest = self._latest()
        if latest is not None:
            before.append(latest)
        if me.state is LEFT:  # also before it: so another leaving member does not count this `Ack`
            before.append(encode_claims([encode_claim(me)]))
        self._outbox.send_message(back, new_ack((sequence, mine, self._membership.digest)), *before)
        self._compare_digests(back, data, table, mine, now)

    def _on_ack(self, ack: Ack, back: Recipient, now: int) -> None:
        sequence, data, table = ack
        mine = self._replication.hash()
        asked_by = self._prober.on_ack(sequence, back.name, self._epoch, now)
        if asked_by is not None:
            origin, its_sequence = asked_by
            self._outbox.send_message(origin, Ack(its_sequence, mine, self._membership.digest))
        self._compare_digests(back, data, table, mine, now)
        if self._membership.me.state is LEFT:
            self._leave.on_ack(sequence, now)

    def _compare_digests(
        self, back: Recipient, data: bytes, table: bytes, mine: bytes, now: int
    ) -> None:
        """Where the hashes of a member differ from ours, find out what this member lacks. `mine` is
        the one of our data.
        """
        name = back.name
        if self._membership.get(name) is not None:  # so that the table bounds what is kept
            self._replication.on_hash(name, self._epoch, data, mine, now)
            self._anti_entropy.on_digest(back, data, table, now)


def _is_elsewhere(claim: Claim, former: Claim) -> bool:
    """Whether a member that ran, as far as was known, has started again at another address."""
    later = claim.key == former.key and claim.epoch > former.epoch
    return later and former.state.running and claim.address != former.address


def introductions(datagram: Opened) -> Iterator[Claim]:
    """The claims of a sender about itself."""
    for message in datagram.messages:
        for claim in _claims_in(message):
            if (claim.name, claim.epoch) == datagram[:2]:
                yield claim


def _claims_in(message: Message) -> tuple[Claim, ...]:
    """The claims in a message by which members introduce themselves."""
    if isinstance(message, Join):
        return (message.claim,)
    return message.claims if isinstance(message, Claims | Table) else ()
