"""The zone `consul.`: services, members and addresses as DNS records.

    [TAG.]NAME.service[.DC].consul      the instances that take requests: A, AAAA, SRV
    _NAME._tcp.service[.DC].consul      the same (RFC 2782); with a tag as _NAME._TAG
    MEMBER.node[.DC].consul             a member: A, AAAA, TXT with its tags
    HEX.addr[.DC].consul                an address, to which SRV records point

These are the names that Consul answers, and as there, DC may be followed by `dc`. Nothing may be
cached: each answer says so.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv6Address, ip_address
from itertools import chain

import dns.exception
import dns.name
import dns.reversename
from dns.name import Name
from dns.rdata import Rdata, get_rdata_class
from dns.rdataclass import IN
from dns.rdatatype import RdataType

from coterie.agent.consul.serializers import WARNING_WEIGHT, runs
from coterie.gossip import Member
from coterie.node.discovery.instances import Instance
from coterie.node.node import Node

ORIGIN = dns.name.from_text("consul.")
SERVER = dns.name.from_text("ns.consul.")
MASTER = dns.name.from_text("hostmaster.consul.")

KINDS = ("service", "node", "addr")

PRIORITY = 1
"""That of all SRV records, as in Consul."""

STRING_MAX = 255
"""The most bytes of a text within a TXT record."""

REVERSE = ["in-addr", "arpa"], ["ip6", "arpa"]
"""The ends of the names that stand for addresses."""

for _kind in "SOA NS PTR CNAME TXT OPT A AAAA SRV".split():
    # dnspython imports these when it meets them, and an upgrade may have removed its files by then.
    get_rdata_class(IN, RdataType[_kind])  # type: ignore[no-untyped-call]

TRANSFERS = (RdataType.AXFR, RdataType.IXFR)

Record = tuple[Name, Rdata]


class NoSuchName(Exception):  # noqa: N818  (an answer of its own)
    """The zone has no such name, or no instance behind it takes requests."""


class OtherZone(Exception):  # noqa: N818  (as the one above)
    """The question is about another zone, or asks for all of this one."""


class Zone:
    """Finds the records of names."""

    def __init__(self, node: Node, datacenter: str) -> None:
        self._node = node
        self._datacenter = datacenter.lower()
        self._places: list[list[str]] = [[], [self._datacenter], [self._datacenter, "dc"]]
        """What may follow the kind of a name."""
        self.authority = _record(
            RdataType.SOA, SERVER, MASTER, int(time.time()), 3600, 600, 86400, 0
        )
        """What goes with an answer without records: that may not be kept either."""
        self.asked: list[str] = []
        """The services that the last records are about, also those that are not there; empty where
        the records are about anything else. After a dot, the end of the names of some."""
        self._of_members: tuple[set[str], set[str]] | None = None
        """The names of members in lower case, and their addresses."""
        self._ends: set[str] | None = None
        """What names below `service` end with, beside the names of services."""

    def changed(self) -> None:
        """A service or a member has changed."""
        self._of_members = self._ends = None

    def stamps(self, services: Iterable[str]) -> dict[str, int]:
        """For each service the number of its last change; 0 if it is not there. For the end of
        names, whether there are such.
        """
        return {
            name: name[1:] in self._ends_of_services()
            if name.startswith(".")
            else self._node.services.stamp(name)
            for name in services
        }

    def find(self, name: Name, kind: RdataType) -> list[Rdata]:
        """The records of a name. There are none if it has others; `NoSuchName` if it has none at
        all, and `OtherZone` for what is not asked here.
        """
        self.asked = []
        labels = [label.decode(errors="replace").lower() for label in name.labels[:-1]]
        if kind in TRANSFERS or (labels[-1:] != ["consul"] and labels[-2:] not in REVERSE):
            raise OtherZone
        is_own = labels[-1] == "consul"
        try:
            found = [*(self._named(labels[:-1], kind) if is_own else self._pointers(name))]
        except NoSuchName:
            if not (self._is_above if is_own else self._is_above_pointers)(labels[:-1]):
                raise
            found = []
        fitting = kind, RdataType.CNAME  # which leads to another name, that may have the right one
        return [data for data in found if kind == RdataType.ANY or data.rdtype in fitting]

    def _named(self, labels: list[str], kind: RdataType) -> Iterator[Rdata]:
        if not labels:
            yield self.authority
            yield _record(RdataType.NS, SERVER)
            return
        if labels == ["ns"]:
            yield from _addresses([self._node.address.host])
            return
        found, labels = self._kind(labels)
        if found == "node":
            self._need_member(".".join(labels))
            yield from self._member(".".join(labels))
        elif found == "addr":
            yield from _address(labels)
        elif kind == RdataType.SRV:
            yield from chain.from_iterable(map(_server, self._instances(labels)))
        else:
            yield from _addresses([each.address for each in self._instances(labels)])

    def _need_member(self, text: str) -> None:
        """`NoSuchName` unless a member has this name or address. To list a thousand members takes
        some milliseconds, and a resolver may ask for whatever it has seen.
        """
        names, addresses = self._names_and_addresses()
        if text not in names and text not in addresses:
            raise NoSuchName

    def _names_and_addresses(self) -> tuple[set[str], set[str]]:
        if self._of_members is None:
            members = self._node.services.members()
            names = {each.name.lower() for each in members}
            self._of_members = names, {each.address.host for each in members}
        return self._of_members

    # Names that have no records, and others below them, exist: resolvers ask for them first, and
    # stop where there is no such name (RFC 8020, RFC 9156).

    def _is_above(self, labels: list[str]) -> bool:
        """Whether longer names end with this one."""
        if any(
            [kind, *place][-len(labels) :] == labels for kind in KINDS for place in self._places
        ):
            return True
        kind, before = self._kind(labels)
        end = f".{'.'.join(before)}"
        if kind == "service":
            self.asked.append(end)
            return end[1:] in self._ends_of_services()
        return kind == "node" and any(name.endswith(end) for name in self._names_and_addresses()[0])

    def _ends_of_services(self) -> set[str]:
        if self._ends is None:
            self._ends = {"_tcp"}
            for service, tags in self._node.services.names().items():
                name = service.lower()
                self._ends.update(_ends(name))
                for tag in map(str.lower, tags):
                    self._ends.add(f"_{tag}")
                    self._ends.update(f"{end}.{name}" for end in _ends(tag))
        return self._ends

    def _is_above_pointers(self, labels: list[str]) -> bool:
        """The same for the names that stand for addresses: a network that has members."""
        *digits, kind = labels
        if kind == "in-addr":
            begins = "".join(f"{digit}." for digit in reversed(digits))
            return any(host.startswith(begins) for host in self._names_and_addresses()[1])
        begins, found = "".join(reversed(digits)), set[str]()
        for host in self._names_and_addresses()[1]:
            with suppress(ValueError):  # a name
                found.add(IPv6Address(host).exploded.replace(":", ""))
        return any(host.startswith(begins) for host in found)

    def _kind(self, labels: list[str]) -> tuple[str, list[str]]:
        """Which kind of name it is, and what precedes that."""
        for after in range(1, min(len(labels), 4)):
            found, place = labels[-after], labels[len(labels) - after + 1 :]
            if found in KINDS and place in self._places:
                return found, labels[:-after]
        raise NoSuchName

    def _instances(self, labels: list[str]) -> list[Instance]:
        """The instances of a service that take requests. The name of a service may have dots: the
        longest one counts, and what precedes it is a tag.
        """
        tag = ""
        if len(labels) == 2 and all(label.startswith("_") for label in labels):
            tag = labels[1][1:] if labels[1] != "_tcp" else ""
            labels = [labels[0][1:]]
        for cut in range(len(labels)):
            service = ".".join(labels[cut:])
            self.asked.append(service)
            if self.stamps([service])[service]:
                tag = tag or ".".join(labels[:cut])
                found = self._node.services.healthy(service, near=False)
                tagged = [each for each in found if not tag or tag in map(str.lower, each.tags)]
                if tagged:
                    return [self._with_address(each) for each in tagged]
                break
        raise NoSuchName

    def _with_address(self, instance: Instance) -> Instance:
        """An instance that is at the name of a member in this zone, with that one's address: many
        clients follow no name.
        """
        *labels, top = instance.address.lower().removesuffix(".").split(".")
        if top == "consul":
            self.asked = []
            with suppress(NoSuchName):
                kind, name = self._kind(labels)
                for member in self._node.members() if kind == "node" else ():
                    if member.name.lower() == ".".join(name):
                        return replace(instance, address=member.address.host)
        return instance

    def _member(self, name: str) -> Iterator[Rdata]:
        for member in self._members():
            if member.name.lower() == name:
                yield from _addresses([member.address.host])
                for key, value in member.tags.items():
                    yield _text(f"{key}={value}")
                return
        raise NoSuchName

    def _members(self) -> list[Member]:
        """The members that have not left, those that run first. One that has failed keeps its name:
        that is when its operator wants to reach the machine.
        """
        return sorted(self._node.services.members(), key=runs, reverse=True)

    def _pointers(self, name: Name) -> Iterator[Rdata]:
        """The member at an address."""
        try:
            address = dns.reversename.to_address(name)
            self._need_member(address)
        except (dns.exception.DNSException, ValueError):
            raise NoSuchName from None
        names = [each.name for each in self._members() if each.address.host == address]
        for each in names:
            with suppress(dns.exception.DNSException):  # a part of it is too long
                target = Name([*each.encode().split(b"."), b"node", *ORIGIN.labels])
                yield _record(RdataType.PTR, target)
                return
        raise NoSuchName


def _ends(name: str) -> Iterator[str]:
    """What is left of a name without its first parts."""
    while "." in name:
        name = name.partition(".")[2]
        yield name


def _record(kind: RdataType, *fields: object) -> Rdata:
    make: Callable[..., Rdata] = get_rdata_class(IN, kind)  # type: ignore[no-untyped-call]
    return make(IN, kind, *fields)


def _address(labels: Sequence[str]) -> Iterator[Rdata]:
    """The address that is written as a name, in hexadecimal digits."""
    try:
        (digits,) = labels
        yield from _addresses([str(ip_address(bytes.fromhex(digits)))])
    except ValueError:
        raise NoSuchName from None


def _addresses(hosts: Sequence[str]) -> Iterator[Rdata]:
    """The addresses of hosts, each once. Where all have names, one of these is referred to: what
    leads to another name can have nothing else.
    """
    names = []
    for host in dict.fromkeys(hosts):
        try:
            address = ip_address(host)
        except ValueError:
            names.append(host)
        else:
            kind = RdataType.A if address.version == 4 else RdataType.AAAA
            yield _record(kind, str(address).partition("%")[0])
    if len(names) == len(set(hosts)):
        yield from (_record(RdataType.CNAME, name) for name in _names(names[:1]))


def _server(instance: Instance) -> Iterator[Rdata]:
    """An instance with its port. Its target is a name that can always be asked for, whatever its
    member is called.
    """
    try:
        digits = ip_address(instance.address).packed.hex().encode()
        targets = [Name([digits, b"addr", *ORIGIN.labels])]
    except ValueError:
        targets = [*_names([instance.address])]
    weight = instance.weight if instance.status == "passing" else WARNING_WEIGHT
    for target in targets:
        yield _record(RdataType.SRV, PRIORITY, weight, instance.port, target)


def _names(hosts: Iterable[str]) -> Iterator[Name]:
    """The names of hosts, without those that DNS cannot carry."""
    for host in hosts:
        with suppress(dns.exception.DNSException):
            yield dns.name.from_text(host)


def address_of(server: Rdata) -> Record | None:
    """The address that goes with an SRV record, if its target is the name of one."""
    target: Name = server.target  # type: ignore[attr-defined]  # SRV records have it
    if target.labels[1:] == (b"addr", *ORIGIN.labels):
        with suppress(NoSuchName):  # a service may have any name of the zone as its address
            for address in _address([target.labels[0].decode(errors="replace")]):
                return target, address
    return None


def _text(text: str) -> Rdata:
    data = text.encode()
    parts = [data[at : at + STRING_MAX] for at in range(0, len(data), STRING_MAX)]
    return _record(RdataType.TXT, parts)
