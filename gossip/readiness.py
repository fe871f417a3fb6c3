"""Admission: when a member that has started can be relied on.

A member is *ready* when all others that run count it as alive, and all that they held when they
said so has arrived. Only then may the next one be restarted: in a cluster without disks, a rollout
that waits for less loses the data that has not been passed on yet. So a member that has started
asks the others (`AdmissionRequest`) until each has answered.

Members that start together know only each other at first, and that is no cluster yet. So a member
*waits* until one that no longer waits has admitted it, or until each of its join addresses has
answered or been silent for `SILENT_AFTER`: then it may be the first of its cluster. When one of
them has ended its wait, the others that it admitted have too. A process that cannot read what it is
sent, because it has another secret or speaks another version, or that has this member's name, is
not silent: a rollout with a mistaken setting stops there.

Once ready, a member stays so until it leaves. What happens later is for the quorum view to tell.
"""

from __future__ import annotations

from enum import IntEnum
from functools import lru_cache
from hashlib import blake2b

from coterie.crdt import CausalContext, Store

from .effects import Readiness
from .member import HOSTS, Address, Claim, Recipient
from .members.reconnect import SILENT_AFTER, Reconnect
from .peer_context import Shared
from .replication.lanes import Lanes
from .replication.push_pull import Replication
from .timing import MILLISECOND, SECOND
from .wire.claims import encode_claim
from .wire.messages import HASH_BYTES, Admission, AdmissionRequest, Buckets, encode_claims

TOLD_OF = 4
"""The most members that others hear of with the word that our wait is over: as many claims as
usually fit into a datagram."""

UNANSWERED_AFTER = 10 * SECOND
"""The time after which a member that has not answered is told as a trouble: longer than most
crashed members are taken to run."""

ASK_AGAIN = 100 * MILLISECOND
"""The pause before members that have not answered are asked again; it doubles up to
`ASK_AGAIN_MAX`."""

ASK_AGAIN_MAX = SECOND

ASKED_AT_ONCE = 8
"""The most members that are asked at a time. Where fifty start together, each would otherwise ask
all others before they have heard of it."""

ASKED_MAX = 64
"""The most members that have to admit one that has started. In a larger cluster, any 64 know what
the others know."""

CONTEXTS_MAX = ASKED_MAX
"""The most causal contexts that are kept to be named by their hash."""


class Standing(IntEnum):
    """What a member is to another one."""

    UNKNOWN = 0
    """Its claim has not arrived, or there was no room for it."""
    ADMITTED = 1
    GONE = 2
    """It is taken for failed or departed."""
    OUTRANKED = 3
    """Another process has its name, or a later boot of it is known."""
    ADMITTED_EARLY = 4
    """It is admitted, by a member that waits for others itself. Releases before 0.3 ask again, as
    after `UNKNOWN`."""


_REASONS = {
    Standing.UNKNOWN: "{} does not know this member yet",
    Standing.GONE: "{} takes this member for gone, which announces {}",
    Standing.OUTRANKED: "{} knows another process with this member's name",
}


class Admissions:
    """Asks to be admitted, and answers others that ask."""

    def __init__(
        self,
        shared: Shared,
        *,
        store: Store,
        replication: Replication,
        reconnect: Reconnect,
        lanes: Lanes,
        yields: bool,
    ) -> None:
        """`yields` says whether this member takes another name when its own is taken, so that users
        need not be told.
        """
        self._shared = shared
        self._membership = shared.membership
        self._timers = shared.timers.scope(Admissions)
        self._random = shared.random.stream("admission")
        self._outbox = shared.outbox
        self._store = store
        self._replication = replication
        self._reconnect = reconnect
        self._troubles = shared.troubles
        self._lanes = lanes
        self._yields = yields
        self._admitted: dict[str, tuple[int, CausalContext]] = {}
        """Of each member that admitted us: its boot, and what it held."""
        self._asked: dict[str, int] = {}
        """The members that were asked, each with its boot, the latest last."""
        self._refused: dict[str, Standing] = {}
        self._waits = True
        """Whether there may be a cluster that we have not met."""
        self._admitted_early: dict[str, bytes] = {}
        """The members that we admitted while we waited, and the hash of what we held then."""
        self._open_until = 0
        """Until when there may be addresses to call that are not known yet, or a process that
        answers and does not take us in."""
        self._refusal = ""
        """Why that process does not."""
        self._began = 0
        """When we started."""
        self._calls = False
        """Whether there was an address to call."""
        self._pause = ASK_AGAIN
        self._looked: tuple[object, ...] = ()
        """The versions of the member table and of the data, and the latest answer to a call, that
        were looked at last."""
        self._contexts: dict[bytes, CausalContext] = {}
        """The contexts that members sent, by hash: most hold the same."""

    def start(self, now: int, *, is_open: bool) -> None:
        """Begin to ask; `is_open` says whether some addresses to call are not known yet."""
        self._began = now
        self._open_until = now + SILENT_AFTER if is_open else now
        self._calls = is_open or bool(self._reconnect.awaited(now))
        self._again(now)

    def on_addresses(self, now: int, *, is_open: bool) -> None:
        """There are other addresses to call."""
        if not is_open and not self._refusal:
            self._open_until = now
        if not self._shared.readiness.ready:
            self._judge(now)

    def on_notice(self, source: Address, now: int) -> None:
        """A process at this address cannot read what we send."""
        self._is_refused(f"{source} answers, and cannot read what this member sends", now)

    def on_namesake(self, source: Address, now: int) -> None:
        """A process at this address has our name, and had it first."""
        self._is_refused(f"{source} has this member's name", now)

    def _is_refused(self, reason: str, now: int) -> None:
        self._refusal, self._open_until = reason, now + SILENT_AFTER

    def forget(self, name: str) -> None:
        """A member is gone or restarted: what it held need not arrive any more."""
        self._admitted.pop(name, None)
        self._admitted_early.pop(name, None)
        self._refuse(name, None)

    def _refuse(self, name: str, standing: Standing | None) -> None:
        """Note what we are to a member that does not admit us; None where it does, or is gone."""
        self._refused.pop(name, None)
        if standing is not None:
            self._refused[name] = standing
        said = self._refused.values()
        self._shared.is_refused = Standing.GONE in said or Standing.OUTRANKED in said

    def renamed(self, now: int) -> None:
        """This member has another name: those that admitted the former one have to admit it."""
        if not self._shared.readiness.ready:
            self._admitted, self._refused, self._asked = {}, {}, {}
            self._shared.is_refused = False
            self._pause = ASK_AGAIN
            self._again(now)

    def settle(self, now: int) -> None:
        """After each call of the peer: ask members that are new, and see whether the data that is
        waited for has arrived.
        """
        if self._shared.readiness.ready or "admission" not in self._timers:
            return
        self._shared.work.add("admission")
        known = (
            self._membership.version,
            self._store.version,
            self._reconnect.latest_answer,
            self._lanes.is_acquiring,
        )
        if known != self._looked:
            self._looked = known
            wanted = min(len(self._membership.others()), ASKED_MAX)
            if wanted - len(self._admitted) > ASKED_AT_ONCE:
                self._awaited(now)
                return  # many are open, and `_again` asks them
            open_ = self._open()
            if len(open_) <= ASKED_AT_ONCE:  # in a larger cluster, our claim gets there first
                self._ask([other for other in open_ if self._asked.get(other.name) != other.epoch])
            self._judge(now)

    def _again(self, now: int) -> None:
        """Ask some members that have not admitted this one, those first that were not asked for
        longest.
        """
        self._judge(now)
        if not self._shared.readiness.ready:
            self._shared.work.add("admission")
            turns = {name: turn for turn, name in enumerate(self._asked)}
            open_ = sorted(self._open(), key=lambda other: turns.get(other.name, -1))
            early = self._chosen() if self._waits else []  # they may have ended their wait
            early = sorted(early, key=lambda other: turns.get(other.name, -1))
            self._ask((open_ or early)[:ASKED_AT_ONCE])
            others = self._membership.others()
            if len(others) > ASKED_AT_ONCE:  # where many start together, some have met more
                buckets = Buckets(self._membership.bucket_hashes())
                first = now - self._began < 2 * ASK_AGAIN
                met = self._membership.get(self._reconnect.latest_answer[0]) if first else None
                self._outbox.send_message(met or self._random.choice(others), buckets)
            silent = [o.name for o in open_ if o.name in turns and o.name not in self._refused]
            if silent and now - self._began >= UNANSWERED_AFTER:
                self._tell_unreached(silent[0], now)
            self._timers.set("admission", now + self._pause, self._again)
            if len(open_) <= ASKED_AT_ONCE:
                self._pause = min(2 * self._pause, ASK_AGAIN_MAX)

    def _tell_unreached(self, name: str, now: int) -> None:
        """Tell that a member does not reach us. Acks go to where a probe came from, but admissions
        to the address that we announce.
        """
        self._troubles.tell("unreached", now, self._membership.me.address, name)

    def _ask(self, others: list[Claim]) -> None:
        known = next(reversed(self._contexts), NONE)
        for other in others:
            self._asked.pop(other.name, None)
            self._asked[other.name] = other.epoch
            self._outbox.send_message(other, AdmissionRequest(known))

    def _judge(self, now: int) -> None:
        """Find out whether this member is ready."""
        awaited = self._awaited(now)
        reason = self._missing() or awaited
        if not reason and self._lanes.acquire(now):
            reason = "it is inheriting a counter lane"
        if reason:
            self._shared.readiness = Readiness(ready=False, reason=reason)
            return
        alone = not self._membership.others()
        reason = "no other member answered" if alone else ""
        self._shared.readiness = Readiness(ready=True, reason=reason)
        if alone and self._calls:
            self._troubles.tell("alone", now)
        self._timers.stop("admission")
        self._shared.listener.we_are_ready()
        self._admitted, self._refused, self._contexts, self._asked = {}, {}, {}, {}
        self._shared.is_refused = False

    def _awaited(self, now: int) -> str:
        """Why this member waits for others that it has not met; empty when it does not."""
        if self._waits:
            addresses = self._reconnect.awaited(now)
            if now < self._open_until or addresses:
                if addresses and self._membership.others():
                    return self._refusal or f"{addresses[0]} has not answered yet"
                return self._refusal or "no other member has answered yet"
            self._end_wait()
        return ""

    def _end_wait(self) -> None:
        """Wait no longer, and tell those that we admitted meanwhile."""
        self._waits = False
        held = self._replication.hash()
        # Those may not have heard of the members that ended our wait, and need to be admitted by
        # them too.
        met = [
            other for other in self._membership.others() if other.name not in self._admitted_early
        ]
        news = [encode_claims([encode_claim(other) for other in met[:TOLD_OF]])] if met else []
        for name, told in self._admitted_early.items():
            known = self._membership.get(name)
            if known is not None and known.state.running:
                context = b"" if told == held else self._store.summary()
                admission = Admission(int(Standing.ADMITTED), held, context)
                self._outbox.send_message(known, admission, *news)
        self._admitted_early = {}

    def _missing(self) -> str:
        """Why a member that knows others is not ready; empty when it is."""
        open_ = self._open()
        for other in open_:
            standing = self._refused.get(other.name)
            if standing is not None:
                return _REASONS[standing].format(other.name, self._membership.me.address)
        if open_:
            return f"{open_[0].name} has not answered yet"
        for name, (_, context) in self._admitted.items():
            if not self._store.context.covers(context):
                return f"data that {name} holds has not arrived yet"
        return ""

    def _open(self) -> list[Claim]:
        """The members that have to admit this one, and have not."""
        admitted = self._admitted
        return [o for o in self._chosen() if admitted.get(o.name, (None,))[0] != o.epoch]

    def _chosen(self) -> list[Claim]:
        """The members that have to admit this one; in a large cluster, each has others."""
        others = self._membership.others()
        if len(others) <= ASKED_MAX:
            return others
        me = self._membership.me.name
        return sorted(others, key=lambda other: _rank(me, other.name))[:ASKED_MAX]

    # Messages.

    def on_request(self, request: AdmissionRequest, back: Recipient, epoch: int) -> None:
        """Tell a member what it is to this one, and what this one holds."""
        known = self._membership.get(back.name)
        if known is None or known.epoch < epoch:
            standing = Standing.UNKNOWN
        elif known.epoch > epoch:
            standing = Standing.OUTRANKED
        else:
            standing = Standing.ADMITTED if known.state.running else Standing.GONE
        held = self._replication.hash()
        if known is None:
            self._outbox.send_message(back, Admission(int(standing), held, b""))
            return
        if standing is not Standing.ADMITTED:  # it may refute, or take another name
            self._outbox.send_about(back, known, Admission(int(standing), held, b""))
            return
        # To the member's own address: a replayed request must not aim a context at a third party.
        context = b"" if request.known == held else self._store.summary()
        if self._waits:
            standing = Standing.ADMITTED_EARLY
            self._admitted_early[back.name] = held
        self._outbox.send_message(known, Admission(int(standing), held, context))

    def on_admission(self, admission: Admission, sender: str, epoch: int, now: int) -> None:
        """A member has answered."""
        known = self._membership.get(sender)
        if self._shared.readiness.ready or known is None or known.epoch != epoch:
            return
        if not known.state.running:
            return  # what it held may never arrive
        if admission.standing not in (Standing.ADMITTED, Standing.ADMITTED_EARLY):
            try:
                standing = Standing(admission.standing)
            except ValueError:  # of a later version
                standing = Standing.UNKNOWN
            self._refuse(sender, standing)
            yields = standing is Standing.OUTRANKED and self._yields
            if standing is Standing.GONE:
                self._tell_unreached(sender, now)
            elif standing is Standing.OUTRANKED and not yields:
                self._troubles.tell("not admitted", now, known.address, sender)
            return
        if admission.context:
            held = self._replication.learn(sender, epoch, admission.context, now)
            self._contexts[admission.held] = held
            if len(self._contexts) > CONTEXTS_MAX:
                del self._contexts[next(iter(self._contexts))]
        elif admission.held not in self._contexts:
            return  # that one is forgotten: the next request asks for it
        self._refuse(sender, None)
        self._admitted[sender] = epoch, self._contexts[admission.held]
        if self._waits and admission.standing == Standing.ADMITTED:
            self._end_wait()
        self._looked = ()  # judge after the rest of the datagram, which may tell of more members


@lru_cache(HOSTS)
def _rank(me: str, other: str) -> bytes:
    """The place of another member in the order in which this one wants to be admitted."""
    return blake2b(f"{me}\0{other}".encode()).digest()


NONE = bytes(HASH_BYTES)
"""The hash that no context has."""
