"""Prober: probes one member per interval, and suspects it if neither we nor others get an answer.

A probe that is not answered in time is repeated by `indirect_probes` other members. If none of them
brings an answer, the target is suspected. A relay that reports that it got none is a *witness*, and
counts as an accuser at once. After that the accuser goes on probing the suspect, which is told of
the accusation in the same datagram and so can refute, and asks further witnesses until there are
enough.

Silence may mean that many members are gone at once. So a relay that sends nothing is probed itself,
and while several members are suspected, each member also probes those that follow it in the order.

A verdict that comes late is void: this process was not running when it should have, so the silence
may be our own. A *refusal*, the word of the target's host that no process is there, makes us ask
others at once; it is no verdict.

References: SWIM, sections 3.1 and 4.3; Dadgar, Phillips, Currey, "Lifeguard" (2018), section IV.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from coterie.gossip.member import ALIVE, LEFT, Claim, Recipient, replica_name
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.claims import encode_claim
from coterie.gossip.wire.messages import (
    NOT_TO_BE_DONE,
    Nack,
    ProbeRequest,
    encode,
    encode_claims,
    new_probe,
)

from .port_unreachable import Refusals
from .probe_order import ProbeOrder

MAX_RELAYED = 1024
"""The most relayed probes under way, for other members; the oldest is forgotten beyond that."""

MAX_EXTRA = 32
"""The most probes under way when another is sent out of turn. A member that is cut off from all
others does not probe all of them at once."""

SEVERAL = 2
"""The number of suspects from which on further members may be gone too."""

MAX_SUSPECT_PROBES = 1024
"""The most unanswered probes of suspects, by us and by witnesses, that are remembered; the oldest
is forgotten beyond that."""

WITNESS_ROUNDS = 3
"""The most times that an accuser asks further witnesses. If it has not found enough by then, it
waits for the suspicion to expire."""

MAX_CHALLENGES = 64
"""The most names in dispute at once; the oldest dispute is forgotten beyond that."""

VERDICT_TIMEOUTS = 4
"""The time until a probe is judged, in direct time-outs, and never longer than the interval: enough
for witnesses that wait as long as we do."""


@dataclass(slots=True)
class Pending:
    """The probe of this interval, or one out of turn, until it is answered or judged."""

    sequence: int
    target: Claim
    sent: int
    timeout: int
    relays: dict[str, int] = field(default_factory=dict)
    """The members that were asked to probe the target for us, each with its epoch at that time."""
    nacks: dict[str, Nack] = field(default_factory=dict)
    """The answers of those relays that got none from the target."""
    substitutes: tuple[str, ...] = ()
    """The relays that were asked later, in place of silent ones."""
    refused: bool = False
    """Whether the host of the target refused the probe."""
    due: int = 0
    """When the probe is judged."""
    second: tuple[int, int] = (-1, 0)
    """The number of our second direct probe and when it was sent, together with the requests to
    relays."""
    extra: bool = False
    """Whether the probe was sent out of turn: then an answer does not improve our health score."""


@dataclass(slots=True)
class Relayed:
    """A probe on behalf of another member."""

    origin: Recipient
    sequence: int
    """The number that the other member gave it."""
    target: Claim
    due: int


class Prober:
    """Probes the others in turn."""

    def __init__(
        self,
        shared: Shared,
        refusals: Refusals,
        *,
        data: Callable[[], bytes],
        measured: Callable[[str, float], None],
        repeat: Callable[[Claim], None],
        ask: Callable[[str], Sequence[bytes]] = lambda _: (),
    ) -> None:
        """`data` gives the hash of our data, which each probe carries; `measured` is told of each
        round trip in seconds; `repeat` is called after a probe that has to arrive, and sends it to
        the member's other address too; `ask` gives the frames to send with a probe of a member.
        """
        self._ask = ask
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Prober)
        self._random = shared.random.stream("prober")
        self._outbox = shared.outbox
        self._health = self._membership.health
        self._refusals = refusals
        self._data = data
        self._measured = measured
        self._repeat = repeat
        self._sequence = self._random.getrandbits(32)
        self._pending: dict[int, Pending] = {}
        self._due = 0
        self._searched = -self._timing.probe_interval
        self._relayed: OrderedDict[int, Relayed] = OrderedDict()
        self._suspect_probes: OrderedDict[int, Claim] = OrderedDict()
        self._challenges: OrderedDict[int, tuple[Claim, Claim]] = OrderedDict()
        self.unreached: dict[str, str] = {}
        """The members that did not answer us directly when last probed, each with the relay that
        reached it, or an empty string."""
        self.outcomes = {"answered": 0, "indirect": 0, "unanswered": 0, "void": 0}
        """How many probes ended in which way: see `Statistics.probes`."""
        self.probe_order = ProbeOrder(
            self._membership, self._random, coordinated=self._timing.coordinated
        )

    def start(self, now: int) -> None:
        """Begin at a random moment of the first interval, so that members started together do not
        probe together.
        """
        self._due = now + self._random.randrange(self._timing.probe_interval)
        self._timers.set("probe", self._due, self._tick)

    def forget(self, name: str) -> None:
        """A member is gone or restarted: drop whether it was reached."""
        self.unreached.pop(name, None)

    def next_sequence(self) -> int:
        """A new number for a probe."""
        self._sequence += 1
        return self._sequence

    def probe(self, target: Claim, *frames: bytes) -> int:
        """Send a probe with more frames; its number."""
        sequence = self.next_sequence()
        self.send_probe(sequence, target, *frames)
        return sequence

    def send_probe(self, sequence: int, target: Claim, *frames: bytes) -> None:
        """Send a probe with this number, and more frames."""
        order, table = self.probe_order.round, self._membership.digest
        probe = encode(new_probe((sequence, target.name, self._data(), table, order)))
        if target.state is not ALIVE:  # a suspect learns of it here first, and refutes
            frames = (encode_claims([encode_claim(target)]), *frames)
        datagram = self._outbox.send(target, *frames, probe)
        self._refusals.probed(datagram, sequence)

    # The probe of an interval.

    def _tick(self, now: int) -> None:
        for pending in [*self._pending.values()]:
            if pending.due <= now:
                self._judge_probe(pending, now)
        interval = self._timing.probe_interval
        self._health.late(self._due, now, interval)
        factor = self._health.factor
        self._due = now + interval * factor
        self._timers.set("probe", self._due, self._tick)
        suspect = self._membership.suspicions.unconfirmed(self._membership.me.name, now)
        target = self._membership.get(suspect) if suspect else self.probe_order.next()
        if target is None:
            return
        timeout = self._membership.rtt.timeout(target.name) * factor
        due = min(self._due, now + VERDICT_TIMEOUTS * timeout)
        self._begin_probe(Pending(self.next_sequence(), target, now, timeout, due=due))

    def _begin_probe(self, pending: Pending) -> None:
        self._pending[pending.sequence] = pending
        self._set_timer(pending, pending.sent + pending.timeout, self._probe_indirectly)
        self.send_probe(pending.sequence, pending.target, *self._ask(pending.target.name))

    def _set_timer(self, pending: Pending, due: int, then: Callable[[Pending, int], None]) -> None:
        """Set the next step of a probe."""
        self._timers.set(("pending", pending.sequence), due, partial(then, pending))

    def on_ack(
        self, sequence: int, sender: str, epoch: int, now: int
    ) -> tuple[Recipient, int] | None:
        """Take in an `Ack` from a member in this epoch. If we probed for another member, return its
        address and its number for the probe, so that the answer can be passed on.
        """
        pending = self._find_pending(sequence)
        if pending is not None:
            if sender == pending.target.name:
                if epoch != pending.target.epoch:
                    return None  # the boot that we probed is gone
                sent = pending.sent if sequence == pending.sequence else pending.second[1]
                self._membership.rtt.note(sender, now - sent)
                self._membership.rtt.latest[sender] = sent
                self._measured(sender, (now - sent) / SECOND)
                self.unreached.pop(sender, None)
                self._end_probe(pending, "answered")
            elif sender in pending.relays:
                self.unreached[pending.target.name] = sender
                self._end_probe(pending, "indirect")
            else:
                return None
            if not pending.extra:
                self._health.better()
        elif sequence in self._relayed:
            target = self._relayed[sequence].target
            if (sender, epoch) == (target.name, target.epoch):
                self._timers.stop(("relay", sequence))
                relayed = self._relayed.pop(sequence)
                return relayed.origin, relayed.sequence
        elif sequence in self._challenges:
            known, successor = self._challenges.pop(sequence)
            # Only the process at the challenged address can know this number.
            if (sender, epoch) == (successor.name, successor.epoch):
                self._membership.replace_member(known, successor, now)
        else:
            self._suspect_probes.pop(sequence, None)
        return None

    def _find_pending(self, sequence: int) -> Pending | None:
        """The probe under way whose first or second datagram has this number."""
        if sequence in self._pending:
            return self._pending[sequence]
        return next((each for each in self._pending.values() if each.second[0] == sequence), None)

    def _end_probe(self, pending: Pending, outcome: str) -> None:
        self.outcomes[outcome] += 1
        del self._pending[pending.sequence]
        self._timers.stop(("pending", pending.sequence))

    def _probe_indirectly(self, pending: Pending, now: int) -> None:
        """There was no answer in time: ask relays to probe the target, and probe it once more."""
        if self._health.late(pending.sent + pending.timeout, now, pending.timeout):
            self._end_probe(pending, "void")
            return
        self._set_timer(pending, min(pending.due, now + pending.timeout), self._replace_relays)
        if self._timing.witnesses and not pending.refused:
            pending.second = (self.next_sequence(), now)
            self._outbox.introduce_again(pending.target)
            self.send_probe(pending.second[0], pending.target)
            self._repeat(pending.target)
        self._ask_relays(pending, self._choose_relays(pending.target.name))

    def _ask_relays(self, pending: Pending, relays: list[Claim]) -> None:
        request = ProbeRequest(pending.sequence, pending.target.name, pending.target.epoch)
        for claim in relays:
            pending.relays[claim.name] = claim.epoch
            self._outbox.send_message(claim, request)

    def _replace_relays(self, pending: Pending, now: int) -> None:
        """Relays that are there have answered by now. Ask others in place of the silent ones, and
        probe the silent ones themselves.
        """
        if now >= pending.due:
            self._judge_probe(pending, now)
            return
        self._set_timer(pending, pending.due, self._judge_probe)
        if not self._timing.witnesses or self._health.behind:
            return
        silent = [name for name in pending.relays if name not in pending.nacks]
        substitutes = self._choose(len(silent), pending.target.name, tuple(pending.relays))
        pending.substitutes = tuple([claim.name for claim in substitutes])
        self._ask_relays(pending, substitutes)
        for name in silent:
            claim = self._membership.get(name)
            if claim is not None and claim.state is ALIVE and claim.epoch == pending.relays[name]:
                self._probe_out_of_turn(claim, now, silent=True)

    def _choose_relays(self, target: str) -> list[Claim]:
        """Random members to probe the target for us, and the one that reached it last: if a part of
        the network is cut off, only few may reach it.
        """
        chosen = self._choose(self._timing.indirect_probes, target)
        last = self._membership.get(self.unreached.get(target, ""))
        if last is not None and last.state is ALIVE and self._timing.witnesses:
            chosen = [last, *(claim for claim in chosen if claim is not last)][: len(chosen)]
        return chosen

    def _choose(self, count: int, target: str, exclude: tuple[str, ...] = ()) -> list[Claim]:
        """Random members to probe the target for us; no suspects if there are enough others."""
        others = [
            claim
            for claim in self._membership.others()
            if claim.name != target and claim.name not in exclude
        ]
        alive = [claim for claim in others if claim.state is ALIVE]
        pool = alive if len(alive) >= count else others
        return self._random.sample(pool, min(count, len(pool)))

    def on_nack(self, nack: Nack, sender: str, now: int) -> None:
        """Take in a `Nack`: a member that we asked to probe another got no answer."""
        pending = self._pending.get(nack.sequence)
        if pending is not None:
            if sender in pending.relays:
                pending.nacks[sender] = nack
                if self._timing.witnesses and len(pending.nacks) == len(pending.relays):
                    self._judge_probe(pending, now)  # no relay is left that could bring an answer
            return
        suspect = self._suspect_probes.get(nack.sequence)
        if suspect is not None and sender != suspect.name:
            self._apply_testimony(suspect, sender, nack, now)

    def _apply_testimony(self, suspect: Claim, witness: str, nack: Nack, now: int) -> None:
        refused = bool(nack.refused)
        self._membership.apply_testimony(suspect, witness, nack.proof, now, refused=refused)

    def refused(self, sequence: int, now: int) -> None:
        """The target's host refused this probe: no process is at its port."""
        if not self._timing.refusals:
            return
        pending = self._find_pending(sequence)
        if pending is not None:
            pending.refused = True
            if not pending.relays:
                self._probe_indirectly(pending, now)
        elif sequence in self._relayed:
            self._timers.stop(("relay", sequence))
            self._send_nack(sequence, refused=True)
        elif sequence in self._suspect_probes:
            self._membership.accuse(self._suspect_probes[sequence], now, refused=True)

    def ended(self, replica: str, now: int) -> None:
        """The system of our machine says that a process has ended, which wrote as this replica. It
        refuses us as a host does, and there is nothing to wait for but witnesses.
        """
        for claim in (*self._membership.others(), *self._membership.failed()):
            if replica_name(claim.more) == replica:
                self._membership.accuse(claim, now, refused=True)
                self._probe_suspect(claim.name, now)
                self._membership.suspicions.end(claim.name, now)

    def _judge_probe(self, pending: Pending, now: int) -> None:
        """No answer came, neither to us nor to a relay: suspect the target, unless we are late."""
        late = self._health.late(pending.due, now, pending.due - pending.sent)
        self._end_probe(pending, "void" if late else "unanswered")
        if late:
            return
        self.unreached[pending.target.name] = ""
        self._lower_health(pending)
        known = self._membership.get(pending.target.name)
        if known is None or not known.state.running or known.order[:2] != pending.target.order[:2]:
            return  # it is gone, or made a new claim since
        self._membership.accuse(known, now, refused=pending.refused)
        if self._timing.witnesses:
            for witness, nack in pending.nacks.items():
                self._apply_testimony(known, witness, nack, now)
            self._probe_suspect(known.name, now)

    def _lower_health(self, pending: Pending) -> None:
        """Relays that sent neither an `Ack` nor a `Nack` may be silent because of us, unless our
        probes of them are not answered either. But if none sent anything, we are more likely cut
        off than slow, since late timers would show that we are slow. Where those do not count
        (`late` is 0), Lifeguard's rule holds.
        """
        answered = (*pending.nacks, *pending.substitutes)
        missing = [name for name in pending.relays if name not in answered]
        if self._timing.witnesses:
            missing = [name for name in missing if self._seems_alive(name)]
        if not self._timing.late or pending.nacks:
            self._health.worse(len(missing) if pending.relays else 1)
        elif not self._health.score and (missing or not pending.relays):
            self._health.worse()

    def _seems_alive(self, name: str) -> bool:
        """Whether a member is not suspected, and no probe of it is under way."""
        claim = self._membership.get(name)
        return claim is not None and claim.state is ALIVE and not self._is_probed(name)

    def _is_probed(self, name: str) -> bool:
        return any(pending.target.name == name for pending in self._pending.values())

    # Probes out of turn.

    def _probe_out_of_turn(self, target: Claim, now: int, *, silent: bool = False) -> None:
        """Probe a member now, unless a probe of it is under way. A `silent` one has already let a
        time-out pass, so relays probe it at once.
        """
        if len(self._pending) >= MAX_EXTRA or self._is_probed(target.name):
            return
        timeout = self._membership.rtt.timeout(target.name) * self._health.factor
        sent = now - timeout if silent else now
        due = sent + min(self._timing.probe_interval, VERDICT_TIMEOUTS * timeout)
        due = max(due, now + self._membership.rtt.timeout(target.name))  # the relays need time
        pending = Pending(self.next_sequence(), target, sent, timeout, due=due, extra=True)
        if silent:
            self._pending[pending.sequence] = pending
            self._probe_indirectly(pending, now)
        else:
            self._begin_probe(pending)

    def on_suspicion(self, now: int) -> None:
        """A suspicion began: if there are several, search for further members that are gone."""
        several = len(self._membership.suspicions) >= SEVERAL and self._timing.witnesses
        if several and now - self._searched >= self._timing.probe_interval:
            self._searched = now
            self._timers.set("search", now, partial(self._search, 1))

    def _search(self, count: int, now: int) -> None:
        """Probe the next `count` members in the ring, and twice as many if none of them answers. So
        each member that is gone is probed by the last one before it that is alive.
        """
        if self._health.behind:
            return
        targets = [claim for claim in self.probe_order.ring() if claim.state is ALIVE][:count]
        for claim in targets:
            self._probe_out_of_turn(claim, now)
        if targets:
            timeout = max([self._membership.rtt.timeout(claim.name) for claim in targets])
            names = [claim.name for claim in targets]
            self._timers.set("search", now + timeout, partial(self._search_further, names))

    def _search_further(self, names: list[str], now: int) -> None:
        if not any(self._seems_alive(name) for name in names):
            self._search(2 * len(names), now)

    # Probes of a suspect.

    def _probe_suspect(self, name: str, now: int, rounds: int = 0) -> None:
        """Probe a suspect, again and again until it refutes or fails. The same datagram tells it of
        the suspicion. In the first rounds, ask further witnesses too.
        """
        suspect = self._membership.get(name)
        suspicion = self._membership.suspicions.get(name)
        if suspect is None or suspicion is None:
            return
        interval = self._timing.probe_interval
        pause = min(interval, self._timing.gossip_interval * (2 + rounds) // 2)
        again = partial(self._probe_suspect, name, rounds=rounds + 1)
        self._timers.set(("suspect", name), now + pause, again)
        self.send_probe(self.number_for(suspect), suspect)
        self._repeat(suspect)
        if rounds < WITNESS_ROUNDS and len(suspicion.accusers) <= self._timing.confirmations:
            accusers = tuple(suspicion.accusers)
            for claim in self._choose(self._timing.witnesses, name, accusers):
                request = ProbeRequest(self.number_for(suspect), name, suspect.epoch)
                self._outbox.send_about(claim, suspect, request)

    def number_for(self, suspect: Claim) -> int:
        """A new number for a probe of a suspect, by us or by a witness, or for a call to a member
        that has failed: when it is refused, we accuse that member.
        """
        sequence = self.next_sequence()
        self._suspect_probes[sequence] = suspect
        if len(self._suspect_probes) > MAX_SUSPECT_PROBES:
            self._suspect_probes.popitem(last=False)
        return sequence

    # Probes for other members.

    def relay(self, request: ProbeRequest, origin: Recipient, now: int) -> None:
        """Probe a member for another one, at `origin`; or answer with our claim, if we know that
        the target left or that another boot of it runs.
        """
        target = self._membership.get(request.target)
        if target is None:
            departed = self._membership.recalled.get(request.target)
            if departed is not None and departed.state is LEFT:
                self._outbox.send_claim(origin, departed)
            return
        known_better = target.state is LEFT or target.epoch != request.epoch
        if known_better or target.name == self._membership.me.name:
            self._outbox.send_claim(origin, target)
            return
        if request.sequence == NOT_TO_BE_DONE:
            return
        sequence = self.next_sequence()
        wait = 4 * self._membership.rtt.timeout(target.name) // 5  # Lifeguard: nack after 80 %
        self._relayed[sequence] = Relayed(origin, request.sequence, target, now + wait)
        if len(self._relayed) > MAX_RELAYED:
            self._timers.stop(("relay", self._relayed.popitem(last=False)[0]))
        self._timers.set(
            ("relay", sequence), now + wait, lambda now: self._relay_expired(sequence, wait, now)
        )
        self.send_probe(sequence, target)
        self._repeat(target)

    def _relay_expired(self, sequence: int, waited: int, now: int) -> None:
        relayed = self._relayed[sequence]
        if self._health.late(relayed.due, now, waited):
            del self._relayed[sequence]
        else:
            self._send_nack(sequence, refused=False)

    def _send_nack(self, sequence: int, *, refused: bool) -> None:
        relayed = self._relayed.pop(sequence)
        proof = self._membership.sign_testimony(relayed.target, refused=refused)
        self._outbox.send_message(relayed.origin, Nack(relayed.sequence, int(refused), proof))

    # Names that two keys claim.

    def challenge(self, known: Claim, successor: Claim, now: int) -> None:
        """Another boot claims the name of a `known` member. Probe it at that member's address, with
        a number that cannot be guessed: if it answers there, it has taken the member's place.
        """
        key = ("challenge", known.name)
        if key in self._timers:
            return
        self._timers.set(key, now + self._timing.gossip_interval, lambda _: None)
        sequence = self._random.getrandbits(63)
        self._challenges[sequence] = (known, successor)
        if len(self._challenges) > MAX_CHALLENGES:
            self._challenges.popitem(last=False)
        self.send_probe(sequence, successor._replace(address=known.address))
        self._outbox.send_claim(known, successor)  # so both learn of each other
        self._outbox.send_claim(successor, known)
