"""Reconnect: calls failed members, and join addresses at which no member is known.

A call is sealed with the secret alone, and anybody can repeat it. So nobody is listed for a call:
the answer says who is there, and the caller introduces itself to that member, in their pair.

This heals partitions: a failed member that runs after all learns from the answer that it is taken
for failed, and refutes. Join addresses are called for as long as this member runs, though rarely:
two parts of a cluster that started while they could not reach each other know no failed member to
call.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable
from typing import NamedTuple

from coterie.gossip.effects import CallAgain, Transmit, transmit
from coterie.gossip.member import Address, Destination, Recipient
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.claims import encode_claim
from coterie.gossip.wire.envelope import nonce_of
from coterie.gossip.wire.messages import NOT_TO_BE_DONE, ProbeRequest, encode_join
from coterie.gossip.wire.version_1 import Version1

from .membership import MAX_MEMBERS

CALLS = 8
"""The most join addresses that are called at once while we know no other member."""

JOINS_MAX = 2 * MAX_MEMBERS
"""The most join addresses that are called again and again: twice as many as an earlier run can have
known members. Further ones are called once."""

VERSION_1_ROUNDS = 5
"""One round of calls in so many is made in version 1 of the protocol too."""

CALLS_MAX = 256
"""The most unanswered calls that are remembered; the oldest is forgotten beyond that."""

ASK_OTHERS = 4
"""One call to a failed member in so many comes with a question to another member."""

ASKED_ABOUT = 8
"""The most absent members that another one is asked about at a time."""

SILENT_AFTER = 10 * SECOND
"""The silence after which nobody is taken to be at a join address: longer than members that start
together take to meet."""

CALLERS = 8
"""The members of a cluster that make a call in each interval, on average. Fewer callers heal
partitions later; if every member of a large cluster called, a dead address would be flooded."""


class CommonPorts(NamedTuple):
    """The ports at which a machine takes the calls of others for an application."""

    usual: int
    """That of join addresses without a port. Another cluster may have it."""
    own: int
    """The one that other applications do not have."""


class Reconnect:
    """Calls addresses with a `Join`, and introduces this member to those that answer."""

    def __init__(
        self,
        shared: Shared,
        version_1: Version1 | None = None,
        common_ports: CommonPorts | None = None,
    ) -> None:
        """With `version_1`, members of that version are called too, now and then. With
        `common_ports`, a join address at the usual port stands for both ports of its host.
        """
        self._shared = shared
        self._ports = common_ports
        self._held: set[str] = set()
        """The hosts at whose own port nobody else is."""
        self._unread: set[str] = set()
        """Those at whose own port a process cannot read what we send."""
        self._elsewhere: set[Address] = set()
        """The join addresses whose usual port another cluster may have."""
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Reconnect)
        self._random = shared.random.stream("reconnect")
        self._outbox = shared.outbox
        self._joins: dict[Address, str] = {}
        """The addresses to call, each with the member that it was remembered for. An address that
        we were told to join is for any member there.
        """
        self._awaited: dict[Address, int] = {}
        """Those that have not answered, each with the end of the wait for it."""
        self._answer_by = 0
        self._answers: dict[Address, str] = {}
        self._calls: OrderedDict[int, Address] = OrderedDict()
        self._nonces: OrderedDict[tuple[bytes, int], Address] = OrderedDict()
        """The addresses of the latest calls, by nonce and port: the own port, or 0 for others."""
        self._call = self._random.getrandbits(32)
        self._rounds = -1
        self._version_1 = version_1
        self.latest_answer: tuple[str, Address | None] = ("", None)
        """The member that answered a call last, and the address that was called."""

    def start(self, now: int) -> None:
        """Schedule the next call, at a random moment around one interval from now."""
        pause = self._timing.reconnect_interval
        at = now + pause // 2 + self._random.randrange(pause)
        self._timers.set("reconnect", at, self._call_missing)

    def join(
        self, recipients: Iterable[Recipient], now: int, gone: Collection[Address] = ()
    ) -> None:
        """Call these addresses, every second while we know no other member and rarely after that;
        stop calling those that are `gone`.
        """
        for address in gone:
            for known in (self._answers, self._joins, self._awaited):
                known.pop(address, None)
        for recipient in recipients:
            address, name, _ = recipient
            if address == self._membership.me.address:
                continue
            if address in self._joins and self._joins[address] in ("", name):
                continue  # it is called already, for this member or for any
            full = len(self._joins) >= JOINS_MAX and address not in self._joins
            if not full:
                self._joins[address] = name
                self._awaited.setdefault(address, now + SILENT_AFTER)
            self._answer_by = now + SECOND
            if full or self._membership.others():
                self.call(recipient)
        self._call_joins(now)

    @property
    def joined(self) -> bool:
        """Whether we ever knew another member, or have no address to call."""
        return not self._joins or len(self._membership.claims()) > 1

    def awaited(self, now: int) -> list[Address]:
        """The join addresses at which a member may be that has not answered yet. Once one has
        answered or was silent for long, it is never waited for again.
        """
        self._awaited = {
            address: until
            for address, until in self._awaited.items()
            if now < until
            and address not in self._answers
            and not (address in self._elsewhere and address.host in self._held)
            and not self._is_known(address)
            and self._membership.get(self._joins[address]) is None
        }
        return [*self._awaited]

    def expect_none_at(self, host: str, but: Collection[Address]) -> None:
        """Wait for no address of this host `but` these."""
        self._awaited = {
            at: until for at, until in self._awaited.items() if at.host != host or at in but
        }

    def hold(self, host: str) -> None:
        """We have the own port of this host: only the usual one may lead to others."""
        self._held.add(host)

    def silent(self, addresses: Iterable[Address]) -> list[Address]:
        """Those of these addresses at which no member has answered that runs."""
        others = self._membership.others()
        running = {claim.address for claim in (self._membership.me, *others)}
        running |= {self._membership.second_addresses.get(at, at) for at in running}
        names = {claim.name for claim in others}
        return [at for at in addresses if at not in running and self._answers.get(at) not in names]

    @property
    def has_met_all(self) -> bool:
        """Whether a member that is not listed does not run, as far as is known."""
        return self.joined and self._shared.readiness.ready

    def has_called(self, call: int) -> bool:
        """Whether this is the number of a call of ours that was not answered yet."""
        return call in self._calls

    def answered(self, call: int, name: str, now: int) -> None:
        """A member answered this call. Remember that it is behind the address that was called: its
        record and its datagrams may have another one.
        """
        address = self._calls.pop(call, None)
        self.latest_answer = (name, address)
        if address is not None:
            self._membership.rtt.latest[name] = now
        if address in self._joins:
            self._answers[address] = name

    def expecting(self, now: int) -> bool:
        """Whether answers to the latest join calls may still arrive."""
        return now < self._answer_by

    def call(self, to: Destination, *, again: bool = False) -> bytes:
        """Call a member, perhaps `again`: ask who is there. Returns the datagram."""
        self._call += 1
        self._calls[self._call] = to.address
        if len(self._calls) > CALLS_MAX:
            self._calls.popitem(last=False)
        join = encode_join(encode_claim(self._membership.me), self._call)
        datagram = self._outbox.call(to, join)
        if again:
            self._outbox.effects[-1] = CallAgain(datagram, to.address)
        nonce = nonce_of(datagram)
        self._nonces[nonce, 0] = to.address
        if self._ports is not None and self._has_two_ports(to.address):
            own = to.address._replace(port=self._ports.own)
            kind = CallAgain if again else Transmit
            self._outbox.effects.append(kind(datagram, own))
            self._nonces[nonce, own.port] = own
        while len(self._nonces) > CALLS_MAX:
            self._nonces.popitem(last=False)
        return datagram

    def introduce(self, to: Destination) -> None:
        """Say to a member that has answered a call who we are, and ask for its table."""
        self._outbox.send(to, encode_join(encode_claim(self._membership.me), 0))

    def _has_two_ports(self, address: Address) -> bool:
        """Whether an address is called at the own port of its host too."""
        is_usual = self._ports is not None and address.port == self._ports.usual
        return is_usual and self._joins.get(address) == "" and address.host not in self._held

    def is_remembered(self, address: Address) -> bool:
        """Whether nobody told us to join this address: it is that of a member of an earlier run."""
        return bool(self._joins.get(address))

    def called(self, nonce: bytes, source: Address) -> Address | None:
        """The address that was called with the datagram of this nonce, which `source` cannot read:
        once for each port.
        """
        own = self._nonces.pop((nonce, source.port), None)
        if own is not None:
            self._unread.add(own.host)
        return own or self._nonces.pop((nonce, 0), None)

    def is_elsewhere(self, called: Address) -> bool:
        """Whether a process that cannot read a call to this address may be of another cluster. Ours
        has another port there, and may answer at that.
        """
        if self._ports is None or called.port != self._ports.usual or called not in self._joins:
            return False
        self._elsewhere.add(called)
        return True

    def is_silent(self, called: Address, now: int) -> bool:
        """Whether nobody has answered for long at the own port of this join address."""
        heard = called.host in self._held | self._unread or called in self._answers
        return not heard and not self._is_known(called) and called not in self.awaited(now)

    def _call_joins(self, now: int) -> None:
        joins = [*self._joins]
        if self._membership.others():
            joins = [] if self._shared.readiness.ready else self.awaited(now)
        if not joins:
            return
        self._rounds += 1
        calls: list[Address] = []
        for is_given in (True, False):  # those that an earlier run knew may be out of date
            some = [address for address in joins if (self._joins[address] == "") is is_given]
            calls += self._random.sample(some, min(CALLS - len(calls), len(some)))
        for address in calls:
            to = Recipient(address, self._joins[address])
            self.call(to, again=not self.expecting(now))
            if self._version_1 is not None and self._rounds % VERSION_1_ROUNDS == 0:
                knock = self._version_1.join(self._membership.me.address)
                self._outbox.effects.append(transmit((knock, address)))
        self._timers.set("join", now + SECOND, self._call_joins)

    def _call_missing(self, now: int) -> None:
        self.start(now)
        failed = self._membership.failed()
        unknown = [address for address in self._joins if not self._is_known(address)]
        others = self._membership.others()
        if failed and self._is_drawn():
            missing = self._random.choice(failed)
            self._shared.listener.has_called(self.call(missing), missing)
            if others and not self._random.randrange(ASK_OTHERS):
                # It may have left, and we missed that: the hashes of tables leave out members that
                # do not run. A member that knows better answers with its claim.
                request = ProbeRequest(NOT_TO_BE_DONE, missing.name, missing.epoch)
                self._outbox.send_message(self._random.choice(others), request)
        if others and (absent := self._membership.absent()):
            # Members that this one knew before it restarted may have left meanwhile.
            knows = self._random.choice(others)
            for claim in self._random.sample(absent, min(ASKED_ABOUT, len(absent))):
                request = ProbeRequest(NOT_TO_BE_DONE, claim.name, claim.epoch)
                self._outbox.send_message(knows, request)
        if unknown and others and self._is_drawn():
            address = self._random.choice(unknown)
            self.call(Recipient(address, self._joins[address]), again=True)
        if "join" not in self._timers:
            self._call_joins(now)

    def _is_drawn(self) -> bool:
        """Whether this member is one of the `CALLERS` of this interval, by chance."""
        return self._random.random() * len(self._membership) < CALLERS

    def _is_known(self, address: Address) -> bool:
        """Whether a member is at this address, or was there until it failed."""
        if address in self._membership.addresses():
            return True
        member = self._membership.get(self._answers.get(address, ""))
        if member is None or member.name == self._membership.me.name:
            return False
        return member.state.running
