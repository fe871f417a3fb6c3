"""From a DNS message to its answer.

Clients take the first record, and many take no more than fit a datagram. So each record comes first
as often as any other, and an answer that lacks some says so.

Reference: RFC 1035; 2181, section 9 (truncation); 2308 (negative answers); 6891 (EDNS).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from random import randrange, shuffle

import dns.exception
import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import dns.rrset
from dns.message import Message
from dns.name import Name
from dns.rdata import Rdata
from dns.rdatatype import RdataType
from dns.rrset import RRset

from coterie.agent.dns.zone import ORIGIN, NoSuchName, OtherZone, Zone, address_of
from coterie.node.errors import NodeError
from coterie.node.log_events import log_event

log = logging.getLogger("coterie.dns")

DATAGRAM = 512
"""The most bytes of an answer over UDP, for clients that do not say how many they take."""

DATAGRAM_MAX = 8192
"""The most bytes, whatever they say. Load balancers are usually told to take so many. The sender of
a question may be forged, and its answer would go elsewhere.
"""

RECORD_MIN = 16
"""The least bytes of a record: those that cannot fit need not be made."""

TEXTS_MAX = 4096
"""The most texts that are made before all are dropped: 32 MiB where each is as long as can be. A
question about a thousand instances has a thousand."""

HEADER = 12
"""The bytes of the header of a message."""

OPTIONS = b"\0\0\x29"
"""The beginning of the record with the options of a question (RFC 6891): no name, and its type."""


class Responder:
    """Answers the messages to one agent."""

    def __init__(self, zone: Zone, ready: Callable[[], bool], behind: Callable[[], bool]) -> None:
        """`ready` tells whether there are answers already, and `behind` whether there are changes
        of which `changed` has not been told yet.
        """
        self._zone = zone
        self._ready = ready
        self._behind = behind
        self._kept: dict[bytes, Answer] = {}
        """By the essence of the question."""
        self._texts = 0
        """How many texts were made for them, and perhaps dropped since."""

    def changed(self) -> None:
        """A service or a member has changed. Answers that are about some services alone stay: their
        stamps tell whether these have changed.
        """
        self._kept = {essence: each for essence, each in self._kept.items() if each.stamps}
        self._zone.changed()

    def datagram(self, data: bytes) -> bytes | None:
        """The answer to a datagram; None for what is no question."""
        self._catch_up()
        essence, end = _essence(data)
        answer = self._kept.get(essence)
        if answer is None or not self._is_right(answer):
            answer = self._answer(data, 0)
            if answer is None:
                return None
            if essence:
                self._kept[essence] = answer
        known = answer.texts
        text = answer.any()
        self._texts += answer.texts - known
        if self._texts >= TEXTS_MAX:
            self._kept, self._texts = {}, 0
        if not essence:
            return data[:2] + text
        return data[:2] + text[: HEADER - 2] + data[HEADER:end] + text[end - 2 :]

    def message(self, data: bytes) -> bytes | None:
        """The answer to a message over TCP, with all records that 64 KiB can have."""
        self._catch_up()
        answer = self._answer(data, 65535)
        return None if answer is None else data[:2] + answer.any()

    def _is_right(self, answer: Answer) -> bool:
        """Whether the services that an answer is about are as they were."""
        try:
            return answer.stamps == self._zone.stamps(answer.stamps)
        except NodeError:  # it leaves
            return False

    def _catch_up(self) -> None:
        if self._behind():
            self.changed()

    def _answer(self, data: bytes, size: int) -> Answer | None:
        if len(data) < HEADER or data[2] & 0x80:
            return None  # two servers that answer answers would never end
        try:
            query = dns.message.from_wire(data)
        except dns.exception.DNSException:
            query = Message(id=0)
            query.flags = dns.flags.from_text("RD") if data[2] & 1 else dns.flags.Flag(0)
            response = dns.message.make_response(query)
            response.set_rcode(dns.rcode.FORMERR)
            return Answer(response, ORIGIN, [], size or DATAGRAM, {})
        size = size or min(max(query.payload, DATAGRAM), DATAGRAM_MAX)
        response = dns.message.make_response(query, our_payload=DATAGRAM_MAX)
        name, records, stamps = ORIGIN, list[Rdata](), dict[str, int]()
        if query.opcode() != dns.opcode.QUERY:
            response.set_rcode(dns.rcode.NOTIMP)
        elif query.edns > 0:
            response.set_rcode(dns.rcode.BADVERS)
        elif len(query.question) != 1:
            response.set_rcode(dns.rcode.FORMERR)
        elif not self._ready():
            response.set_rcode(dns.rcode.SERVFAIL)
        else:
            name = query.question[0].name
            try:
                records = self._zone.find(name, query.question[0].rdtype)
                response.flags |= dns.flags.AA
            except NoSuchName:
                response.flags |= dns.flags.AA
                response.set_rcode(dns.rcode.NXDOMAIN)
            except OtherZone:
                response.set_rcode(dns.rcode.REFUSED)
            except NodeError:  # it leaves
                response.set_rcode(dns.rcode.SERVFAIL)
            except Exception:
                log.exception(
                    "the DNS question %s was not answered",
                    query.question[0],
                    extra=log_event("dns.question_failed", "question"),
                )
                response.set_rcode(dns.rcode.SERVFAIL)
        if response.flags & dns.flags.AA:
            stamps = self._zone.stamps(self._zone.asked)
            if not records:
                response.authority = _section([(ORIGIN, self._zone.authority)])
        return Answer(response, name, records, size, stamps)


def _essence(data: bytes) -> tuple[bytes, int]:
    """What the answer to a plain question depends on, and where the question ends: not on its id,
    on the case of its letters, which some resolvers draw, or on options like cookies. Empty for any
    other message.
    """
    end = HEADER
    while end < len(data) and 0 < data[end] < 64:
        end += 1 + data[end]
    name, end = data[HEADER:end], end + 5  # an empty label, the type and the class
    counts, rest = data[4:12], data[end:]
    has_options = counts == b"\0\1\0\0\0\0\0\1" and rest[:3] == OPTIONS
    if has_options:
        is_plain = len(rest) == 11 + int.from_bytes(rest[9:11])
    else:
        is_plain = counts == b"\0\1\0\0\0\0\0\0" and not rest
    if not is_plain or end > len(data) or data[end - 5]:
        return b"", 0
    return data[2:4] + name.lower() + data[end - 5 : end] + rest[:9], end


class Answer:
    """All answers to one question: with each record as the first one."""

    def __init__(
        self,
        response: Message,
        name: Name,
        records: list[Rdata],
        size: int,
        stamps: dict[str, int],
    ) -> None:
        """`stamps` are those of the services that it is about: none where anything else counts."""
        shuffle(records)
        self.stamps = stamps
        self._response = response
        self._name = name
        self._records = records
        self._size = size
        self._made: dict[int, bytes] = {}
        self._sets: dict[int, tuple[RRset, RRset | None]] = {}
        """By its place, each record as it is sent, and the address that goes with it."""

    @property
    def texts(self) -> int:
        """How many of them were made."""
        return len(self._made)

    def any(self) -> bytes:
        """One of them, without its id."""
        first = randrange(max(1, len(self._records)))
        made = self._made.get(first)
        if made is None:
            made = self._made[first] = self._beginning_with(first)
        return made

    def _beginning_with(self, first: int) -> bytes:
        number = min(len(self._records), self._size // RECORD_MIN + 1)
        sets = [self._set((first + at) % len(self._records)) for at in range(number)]
        response = self._response
        response.answer = [record for record, _ in sets]
        # One address for each SRV record, also where several instances have the same: HAProxy
        # reaches only as many of them as there are addresses.
        response.additional = [address for _, address in sets if address is not None]
        return response.to_wire(max_size=self._size, prefer_truncation=True)[2:]

    def _set(self, at: int) -> tuple[RRset, RRset | None]:
        """A record and its address, which are made once for all answers."""
        made = self._sets.get(at)
        if made is None:
            data = self._records[at]
            found = address_of(data) if data.rdtype == RdataType.SRV else None
            record, *address = _section([(self._name, data), *([found] if found else [])])
            made = self._sets[at] = record, next(iter(address), None)
        return made


def _section(records: Iterable[tuple[Name, Rdata]]) -> list[dns.rrset.RRset]:
    """The records, each by itself, so that they stay in this order and are cut one by one."""
    return [dns.rrset.from_rdata(name, 0, data) for name, data in records]
