"""The category and the plain description of every event in the HTML report."""

import re
from ast import literal_eval
from dataclasses import fields
from enum import Enum
from typing import NamedTuple

from coterie.gossip.wire import messages as wire
from coterie.gossip.wire import user_messages as user
from coterie.sim.environment.disk import Health
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.faults import Faults
from coterie.sim.environment.trace import Kind, Record


class Style(NamedTuple):
    """The appearance of a category: its name in the legend, its symbol and its HSL hue."""

    label: str
    symbol: str
    hue: int
    is_hidden: bool = False
    """Whether the category is hidden until the reader selects it."""


class Category(Enum):
    """A filter of the report. A datagram belongs to the first category of any of its messages."""

    UNDECRYPTABLE = Style("cannot be decrypted", "arrow", 345)
    DATA = Style("data replication", "arrow", 140)
    RPC = Style("sharded maps and RPCs", "arrow", 275)
    MESSAGING = Style("broadcasts and queries", "arrow", 310)
    RATE_LIMITS = Style("rate limits", "arrow", 80)
    SECRETS = Style("secret rotation", "arrow", 250)
    JOINS = Style("joins and readiness", "arrow", 15)
    GOSSIP = Style("membership gossip", "arrow", 38)
    PROBES = Style("probes", "arrow", 212, is_hidden=True)
    TRANSPORT = Style("acks and message parts", "arrow", 180)
    MEMBERSHIP = Style("membership changes", "triangle", 45)
    WRITES = Style("writes", "square", 140)
    LOST_WRITES = Style("lost writes", "square", 355)
    LEADERS = Style("leadership", "bar", 275)
    APPLICATION = Style("application activity", "dot", 310)
    LIFECYCLE = Style("starts and leaves", "bar", 212)
    FAULTS = Style("faults", "bar", 350)
    REPAIRS = Style("repairs", "bar", 150)
    ICMP = Style("ICMP errors", "dot", 15)
    DISK_WRITES = Style("disk writes", "dot", 250, is_hidden=True)
    TIMERS = Style("timers", "dot", 200, is_hidden=True)
    NO_EFFECT = Style("steps without effect", "dot", 60, is_hidden=True)


class Label(NamedTuple):
    """The category and the description of an event."""

    category: Category
    text: str


MESSAGE_LABELS: dict[type, Label] = {
    wire.Probe: Label(Category.PROBES, "probe of {0.target}"),
    wire.Ack: Label(Category.PROBES, "probe ack"),
    wire.ProbeRequest: Label(Category.PROBES, "request to probe {0.target}"),
    wire.Nack: Label(Category.PROBES, "indirect probe failed"),
    wire.Position: Label(Category.PROBES, "network coordinate"),
    wire.Claims: Label(Category.GOSSIP, "membership update"),
    wire.Buckets: Label(Category.GOSSIP, "member table hashes"),
    wire.Table: Label(Category.GOSSIP, "member table"),
    wire.ObservedAddress: Label(Category.GOSSIP, "observed address"),
    wire.TagsRequest: Label(Category.GOSSIP, "request for tags"),
    wire.TagsResponse: Label(Category.GOSSIP, "tags"),
    wire.Join: Label(Category.JOINS, "join request of {0.claim.name}"),
    wire.AdmissionRequest: Label(Category.JOINS, "readiness check"),
    wire.Admission: Label(Category.JOINS, "readiness response"),
    wire.IndirectAdmissionRequest: Label(Category.JOINS, "relayed readiness check"),
    wire.IndirectAdmission: Label(Category.JOINS, "relayed readiness response"),
    wire.Pull: Label(Category.DATA, "request for missing updates"),
    wire.Delta: Label(Category.DATA, "data updates"),
    wire.Push: Label(Category.DATA, "pushed data updates"),
    wire.ContextReport: Label(Category.DATA, "list of received updates"),
    wire.WriteAckRequest: Label(Category.DATA, "request to acknowledge updates"),
    wire.WriteAck: Label(Category.DATA, "acknowledgment of updates"),
    wire.LagReport: Label(Category.DATA, "replication lag"),
    wire.BaselineRequest: Label(Category.DATA, "request for a baseline context"),
    wire.BaselineResponse: Label(Category.DATA, "baseline context"),
    wire.RangeHashRequest: Label(Category.DATA, "hashes of key ranges"),
    wire.RangeHashResponse: Label(Category.DATA, "list of matching key ranges"),
    wire.RangeRequest: Label(Category.DATA, "request for key ranges"),
    wire.RangeData: Label(Category.DATA, "data of a key range"),
    wire.QuotaRequest: Label(Category.RATE_LIMITS, "request for a quota"),
    wire.QuotaResponse: Label(Category.RATE_LIMITS, "quota response"),
    wire.ShareRequest: Label(Category.RATE_LIMITS, "request to borrow quota"),
    wire.ShareResponse: Label(Category.RATE_LIMITS, "borrowed quota"),
    wire.KeyringUpdate: Label(Category.SECRETS, "keyring"),
    wire.SecretId: Label(Category.SECRETS, "ID of the configured secret"),
    wire.Segment: Label(Category.TRANSPORT, "segment {0.number}"),
    wire.SegmentAck: Label(Category.TRANSPORT, "ack of segments up to {0.highest}"),
    wire.PathProbe: Label(Category.TRANSPORT, "test of a large datagram"),
    wire.PathProbeAck: Label(Category.TRANSPORT, "ack of a large datagram"),
    wire.Chunk: Label(Category.TRANSPORT, "part of a large message"),
    user.Broadcast: Label(Category.MESSAGING, "broadcast on {0.topic}"),
    user.Query: Label(Category.MESSAGING, "query on {0.topic}"),
    user.QueryResponse: Label(Category.MESSAGING, "query response"),
    user.QueryResponseAck: Label(Category.MESSAGING, "ack of a query response"),
    user.EventPart: Label(Category.MESSAGING, "part of a large broadcast"),
    user.HighWaterMarks: Label(Category.MESSAGING, "latest broadcast numbers"),
    user.EventNack: Label(Category.MESSAGING, "request for missed broadcasts"),
    user.StreamStart: Label(Category.MESSAGING, "first available broadcast number"),
    user.BurstAck: Label(Category.MESSAGING, "ack of broadcasts"),
    user.RpcRequest: Label(Category.RPC, "RPC request"),
    user.RpcPoll: Label(Category.RPC, "poll for an RPC response"),
    user.RpcResponse: Label(Category.RPC, "RPC response"),
}
"""The label of each message type. The text is a format string that receives the message."""

DATAGRAM_OUTCOMES = {
    Kind.DELIVER: "",
    Kind.LOSE: "lost or blocked in the network",
    Kind.REFUSE: "dropped: no process is running",
    Kind.VANISH: "dropped: the host is off or its receive buffer is full",
}

DOWNTIME_REASONS = {
    Kind.CRASH: "crashed",
    Kind.POWER_LOSS: "lost power",
    Kind.PAUSE: "paused",
    Kind.HALT: "stopped by a disk error",
    Kind.UNFIT: "cannot start from its disk",
    Kind.LEFT: "left",
}

EVENT_LABELS = {kind: Label(Category.FAULTS, text) for kind, text in DOWNTIME_REASONS.items()} | {
    Kind.START: Label(Category.LIFECYCLE, "started"),
    Kind.LEAVE: Label(Category.LIFECYCLE, "leaving"),
    Kind.LEFT: Label(Category.LIFECYCLE, "left"),
    Kind.WAKE: Label(Category.TIMERS, "timer fired"),
    Kind.WRITE: Label(Category.WRITES, "local write"),
    Kind.PERSIST: Label(Category.DISK_WRITES, "disk write"),
    Kind.BOUNCE: Label(Category.ICMP, "received ICMP port unreachable"),
    Kind.REBIND: Label(Category.FAULTS, "new NAT address"),
    Kind.ROT: Label(Category.FAULTS, "disk records corrupted"),
    Kind.RESTORE: Label(Category.FAULTS, "disk restored from a snapshot"),
    Kind.SWAP: Label(Category.FAULTS, "disks swapped"),
    Kind.RESUME: Label(Category.REPAIRS, "resumed"),
}
"""The labels of the events whose description does not depend on their payload."""

PAYLOAD_LABELS = {
    r"MemberJoined (\S+) .*": Label(Category.MEMBERSHIP, r"\1 joined"),
    r"MemberSuspected (\S+) .*": Label(Category.MEMBERSHIP, r"\1 is suspected"),
    r"MemberRecovered (\S+) .*": Label(Category.MEMBERSHIP, r"\1 recovered"),
    r"MemberFailed (\S+) .*": Label(Category.MEMBERSHIP, r"\1 is declared failed"),
    r"MemberLeft (\S+) .*": Label(Category.MEMBERSHIP, r"\1 left"),
    r"MemberUpdated (\S+) .*": Label(Category.MEMBERSHIP, r"\1 changed its tags or address"),
    r"NameConflict (\S+) .*": Label(Category.MEMBERSHIP, r"two members are named \1"),
    r"UserEvent\(origin='(.*?)'.*": Label(Category.APPLICATION, r"receives a broadcast from \1"),
    r"UserEventsLost\(origin='(.*?)'.*": Label(Category.APPLICATION, r"missed broadcasts from \1"),
    r"QueryAsked\(.*?'(.*?)'.*": Label(Category.APPLICATION, r"receives a query from \1"),
    r"QueryId\(.*?'(.*?)'.*": Label(Category.APPLICATION, r"responds to a query from \1"),
    r"QueryAnswered\(.*?'(.*?)'.*": Label(Category.APPLICATION, r"receives a response from \1"),
    r"QueryDone\(query=(\d+).*": Label(Category.APPLICATION, r"query \1 ends"),
    r"(\d+) uses of (.*)": Label(Category.APPLICATION, r"hits on the rate limit \2: \1"),
    r"(.*) arrives in (.*)": Label(Category.APPLICATION, r"adds \1 to the presence topic \2"),
    r"(.*) departs from (.*)": Label(
        Category.APPLICATION, r"removes \1 from the presence topic \2"
    ),
    r"\d+ (.*)\?": Label(Category.APPLICATION, r"sends the query \1"),
    r"\d+ (.*)": Label(Category.APPLICATION, r"broadcasts \1"),
    r"has the tags (.*)": Label(Category.APPLICATION, r"sets its tags to \1"),
    r"offers (.*) as (\d+)": Label(Category.APPLICATION, r"registers the service \1 on port \2"),
    r"withdraws (.*)": Label(Category.APPLICATION, r"deregisters the service \1"),
    r"stands for (.*)": Label(Category.APPLICATION, r"becomes a candidate in the election \1"),
    r"resigns from (.*)": Label(Category.APPLICATION, r"withdraws from the election \1"),
    r"(\S+) is to be gone": Label(Category.APPLICATION, r"forces \1 to leave"),
    r"(put|get|list|delete|increment|erase) .*": Label(Category.APPLICATION, r"sharded map: \g<0>"),
    r"(back up|restore) shard .*": Label(Category.APPLICATION, r"sharded map: \g<0>"),
    r"(adds|removes) the secret .*|restores a backup": Label(Category.APPLICATION, r"\g<0>"),
    r"lies: condemn (\S+) .*": Label(Category.FAULTS, r"falsely declares \1 failed"),
    r"lies: dismiss (\S+) .*": Label(Category.FAULTS, r"falsely forces \1 to leave"),
    r"lies: retag (\S+) .*": Label(Category.FAULTS, r"forges the tags of \1"),
    r"lies: part (\S+) .*": Label(Category.FAULTS, r"forges a leave message of \1"),
    r"garbles (\d+) .*": Label(Category.FAULTS, r"sends up to \1 malformed messages"),
    r"(expels|learns that|loses|removes \d+) .*": Label(Category.FAULTS, r"\g<0>"),
}
"""Patterns for the payloads of `MEMBER`, `HEAR` and `SAY` events. The first match applies.

The payloads are part of the trace hash, so they are translated here instead of at their source.
"""


class Labeler:
    """Labels the events of a run, which must be passed in order."""

    def __init__(self, nodes: int, faults: Faults) -> None:
        self._nodes = nodes
        self._network_faults = _format_overrides(faults)
        self._arrived: set[bytes] = set()
        # The latest description of each fault setting, by kind, node and peer.
        self._settings: dict[tuple[Kind, int, int], str] = {}
        self._needs_healing = False

    def label(self, record: Record, messages: list[wire.Message] | None) -> Label:
        """Label `record`. `messages` are a datagram's contents, or None if it is undecryptable."""
        if record.kind in (Kind.PARTITION, Kind.CUT, Kind.REBIND):
            self._needs_healing = True
        if record.kind is Kind.WRITE and record.payload:
            # The report of an application adds these records, which name their category.
            name, _, text = record.payload.decode().partition(" ")
            return Label(Category[name], text)
        if record.kind in EVENT_LABELS:
            return EVENT_LABELS[record.kind]
        if record.kind in DATAGRAM_OUTCOMES:
            return self._label_datagram(record, messages)
        payload = record.payload.decode()
        match record.kind:
            case Kind.MEMBER | Kind.HEAR | Kind.SAY:
                return label_payload(payload)
            case Kind.PARTITION | Kind.CUT:
                return Label(Category.FAULTS, describe_cut(record, self._nodes))
            case Kind.MEND:
                return Label(Category.REPAIRS, f'cut "{payload}" healed')
            case Kind.HEAL:
                category = Category.REPAIRS if self._needs_healing else Category.NO_EFFECT
                self._needs_healing = False
                return Label(category, "network healed")
            case Kind.JUMP:
                offset, is_monotonic = map(int, payload.split())
                clocks = "both clocks jump" if is_monotonic else "wall clock jumps"
                self._settings[Kind.SKEW, record.node, record.peer] = "jumped"
                return Label(Category.FAULTS, f"{clocks} by {offset / SECOND:+g} s")
            case _:
                return self._label_setting(record, payload)

    def _label_datagram(self, record: Record, messages: list[wire.Message] | None) -> Label:
        if messages is None:
            category = Category.UNDECRYPTABLE
            text = "cannot be decrypted"
        else:
            categories = {MESSAGE_LABELS[type(message)].category for message in messages}
            category = min(categories, key=_PRIORITIES.__getitem__, default=Category.TRANSPORT)
            text = "; ".join(map(describe_message, messages)) or "empty datagram"
        if record.kind is not Kind.LOSE:
            text = f"duplicate: {text}" if record.payload in self._arrived else text
            self._arrived.add(record.payload)
        outcome = DATAGRAM_OUTCOMES[record.kind]
        return Label(category, f"{text} ({outcome})" if outcome else text)

    def _label_setting(self, record: Record, payload: str) -> Label:
        """Label an event that sets a fault, or that ends it by restoring the normal setting."""
        subject, fault = _describe_setting(record.kind, payload)
        key = record.kind, record.node, record.peer
        initial = self._network_faults if record.kind is Kind.LINK else ""
        previous = self._settings.get(key, initial)
        self._settings[key] = fault
        if fault == previous:
            return Label(Category.NO_EFFECT, f"{subject} unchanged")
        if fault in ("", initial):
            return Label(Category.REPAIRS, f"{subject} back to normal")
        return Label(Category.FAULTS, f"{subject} {fault}")


_PRIORITIES = {category: index for index, category in enumerate(Category)}


def _describe_setting(kind: Kind, payload: str) -> tuple[str, str]:
    """Return the subject of a fault setting, and the fault. The fault is "" for normal values."""
    if kind is Kind.DISK:
        return "disk", _format_overrides(_parse_settings(Health, payload))
    if kind is Kind.LINK:
        return "link", _format_overrides(_parse_settings(Faults, payload))
    nanoseconds = int(payload.split(maxsplit=1)[0])
    subject, fault = {
        Kind.SKEW: ("wall clock", f"off by {nanoseconds / SECOND:+g} s"),
        Kind.DRIFT: ("clock rate", f"off by {nanoseconds / 1000:+g} µs per second"),
        Kind.SLOW: ("processing", f"takes {nanoseconds / SECOND:g} s per event"),
    }[kind]
    return subject, fault if nanoseconds else ""


def _parse_settings(settings: type[Health | Faults], payload: str) -> Health | Faults:
    names = [field.name for field in fields(settings)]
    return settings(**dict(zip(names, literal_eval(payload), strict=True)))


def _format_overrides(settings: Health | Faults) -> str:
    changed = [
        field.name for field in fields(settings) if getattr(settings, field.name) != field.default
    ]
    overrides = ", ".join(f"{name} = {getattr(settings, name):g}" for name in changed)
    return f"has {overrides}" if overrides else ""


DELTA_ENDINGS: dict[int, str] = {
    wire.DeltaEnd.PARTIAL: ", more follow",
    wire.DeltaEnd.DONE: "",
    wire.DeltaEnd.MORE_AVAILABLE: ", more available",
    wire.DeltaEnd.NEEDS_RANGE_SYNC: " unavailable, range sync needed",
    wire.DeltaEnd.TOO_LARGE: " too large to send",
    wire.DeltaEnd.PREFERS_RANGE_SYNC: " not sent, range sync preferred",
}
"""The end of the label for a response to a pull."""


def label_payload(payload: str) -> Label:
    """Return the label for the payload of a `MEMBER`, `HEAR` or `SAY` event."""
    for pattern, (category, template) in PAYLOAD_LABELS.items():
        if match := re.fullmatch(pattern, payload, re.DOTALL):
            return Label(category, match.expand(template))
    return Label(Category.APPLICATION, payload)


def describe_message(message: wire.Message) -> str:
    """Summarize `message`, with few unique details so that many datagrams share a label."""
    if isinstance(message, wire.Claims) and message.claims:
        return ", ".join(
            f"{claim.name} {claim.state.name.lower()}"
            + (f" (incarnation {claim.incarnation})" if claim.incarnation else "")
            for claim in message.claims
        )
    if isinstance(message, wire.Delta) and message.request_id:
        return f"requested data updates{DELTA_ENDINGS.get(message.end, '')}"
    return MESSAGE_LABELS[type(message)].text.format(message)


def describe_cut(record: Record, nodes: int) -> str:
    """Describe a `PARTITION` or `CUT` event in a cluster of `nodes` nodes."""
    if record.kind is Kind.CUT:
        name, blocked, flap, *_ = literal_eval(record.payload.decode())
        # A cut that has no name of its own is numbered.
        text = _describe_links(blocked) if re.fullmatch(r"cut \d+", name) else f'cut "{name}"'
        return f"flapping {text}" if flap else text
    groups, one_way = literal_eval(record.payload.decode())
    groups = groups[:1] if one_way else groups
    rest = sorted(set(range(nodes)).difference(*groups))
    sides = [" ".join(f"n{node}" for node in group) for group in (*groups, rest) if group]
    if one_way:
        return f"one-way partition: {' cannot send to '.join(sides)}"
    return f"partition: {' | '.join(sides)}"


def _describe_links(blocked: list[tuple[int, list[int]]]) -> str:
    """Describe a cut, given the destinations that each source cannot reach."""
    sources: dict[str, list[str]] = {}
    for source, targets in blocked:
        sources.setdefault(" ".join(f"n{target}" for target in targets), []).append(f"n{source}")
    links = [(" ".join(senders), receivers) for receivers, senders in sources.items()]
    if len(links) == 2 and links[0] == links[1][::-1]:
        return f"partition: {' | '.join(links[0])}"
    return "partition: " + ", ".join(f"{a} cannot send to {b}" for a, b in links)
