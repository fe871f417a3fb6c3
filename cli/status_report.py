"""Labels the responses of `/v1/status` and `/v1/shards`, for `coterie info` and `coterie shards`.

The agent may run another release than the CLI. A field that the agent does not send is omitted, and
a field that has no label here is printed under its JSON name.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from coterie.cli import output
from coterie.cli.output import format_json, natural_sort_key, printable
from coterie.node import platform

UNLABELED_HEADING = "Other fields"

MAX_LABEL_COLUMN_CHARS = 44
"""A longer label, such as one with a long member name, does not widen the column."""


class Label(NamedTuple):
    text: str
    unit: str = ""
    """The singular noun that follows a number."""


class Row(NamedTuple):
    label: str
    value: str


Sections = dict[str, list[Row]]
"""The rows of a report, by heading."""

AGENT_LABELS = {
    "name": Label("name"),
    "id": Label("member ID"),
    "address": Label("gossip address"),
    "http": Label("HTTP address"),
    "version": Label("version"),
    "phase": Label("state"),
    "handover": Label("handover setting (0 is automatic)", "second"),
}

AGREEMENT_LABELS = {
    "converged": Label("live members agree on data and membership"),
    "unsent_writes": Label("not on any other member", "write"),
    "digest": Label("hash of unsharded data without a TTL"),
}

SIZE_LABELS = {
    "memory": Label("memory of the entries", "byte"),
    "memory_limit": Label("limit on that memory", "byte"),
    "disk": Label("database on disk", "byte"),
    "disk_limit": Label("limit on the database", "byte"),
}

TRAFFIC_LABELS = {
    "datagrams_sent": Label("sent", "datagram"),
    "bytes_sent": Label("size of the sent datagrams", "byte"),
    "datagrams_received": Label("received", "datagram"),
    "bytes_received": Label("size of the received datagrams", "byte"),
    "lost_datagrams": Label("sent with data, but not acknowledged", "datagram"),
    "retransmitted_datagrams": Label("retransmitted", "datagram"),
}

PROBE_LABELS = {
    "answered": Label("acknowledged directly", "probe"),
    "indirect": Label("acknowledged only through another member", "probe"),
    "unanswered": Label("not acknowledged", "probe"),
    "void": Label("inconclusive because of a stall or transfer", "probe"),
}

SUSPICION_OUTCOME_LABELS = {
    "refuted": Label("the suspect proved to be alive", "time"),
    "failed": Label("the suspect was declared failed", "time"),
    "left": Label("the suspect left", "time"),
    "restarted": Label("the suspect restarted", "time"),
}

MEMBERSHIP_LABELS = {
    "suspicions": Label("another member was suspected", "time"),
    "refutations": Label("this member was accused, and refuted it", "time"),
    "accusations_unattributed": Label("accuser was unknown or unverified", "accusation"),
    "name_conflicts": Label("two processes used the same name", "time"),
    "members_refused": Label("rejected because the member table was full", "member"),
    "measurements_ignored": Label("round-trip time was implausible", "measurement"),
}

MESSAGING_LABELS = {
    "sent": Label("broadcasts and queries sent", "message"),
    "received": Label("broadcasts and queries received", "message"),
    "in parts": Label("reassembled from several datagrams", "message"),
    "repaired": Label("recovered by retransmission", "message"),
    "lost": Label("missed permanently", "message"),
    "known": Label("ignored as duplicates", "message"),
    "out of turn": Label("postponed because the buffer was full", "message"),
    "of strangers": Label("dropped because the sender was unknown", "message"),
    "oversized": Label("dropped as too large", "message"),
    "malformed": Label("dropped as malformed", "message"),
    "not passed on": Label("not forwarded because the queue was full", "message"),
    "queries sent": Label("queries sent", "query"),
    "queries received": Label("queries addressed to this member", "query"),
    "queries given up": Label("dropped because too many were pending", "query"),
    "answers": Label("responses received", "response"),
    "known answers": Label("responses ignored as duplicates", "response"),
    "late answers": Label("responses after the query's deadline", "response"),
    "stray answers": Label("responses that match no query or member", "response"),
    "relayed": Label("responses relayed for other members", "response"),
    "unacknowledged answers": Label("responses sent, but never acknowledged", "response"),
    "answers given up": Label("responses no longer retried: too many", "response"),
}

DROP_CAUSES = {
    "unopened": "failed to decrypt: another secret or cluster",
    "version": "from an incompatible release or protocol",
    "unknown": "a message type of a newer release",
    "malformed": "could not be decoded",
    "size": "too short or too long",
    "notice unknown": "an unexpected report of a failed decryption",
    "not for us": "for a previous member at this address",
    "unpaired": "unknown encryption key, as after a restart",
    "not introduced": "the sender has not identified itself yet",
    "repeated": "a duplicate or replayed datagram",
    "stale": "a duplicate or replayed request",
    "own name": "the sender uses this member's name",
    "forged": "an invalid signature",
    "rate": "the sender exceeded its request rate limit",
    "backlog": "data arrived faster than it was merged",
    "refusal unknown": "an ICMP error that matches no probe",
}
"""The meaning of each reason for dropping input."""

SHARD_LABELS = {
    "In the cluster": {
        "copies": Label("replication factor", "replica"),
        "lacking": Label("under-replicated", "shard"),
    },
    "On this member only": {
        "held": Label("stored completely", "shard"),
        "entries": Label("entries in these shards", "entry"),
        "bytes": Label("size of these entries", "byte"),
        "moving": Label("being received or handed off", "shard"),
    },
}


def status_sections(status: Mapping[str, Any]) -> Sections:
    """Return the report of `coterie info` for a response of `/v1/status`."""
    fields = _Fields(status)
    statistics = fields.nested("statistics")
    sections = {
        "This member": fields.rows(AGENT_LABELS),
        "Cluster": [*_member_rows(fields), *fields.rows(AGREEMENT_LABELS)],
        "Replicated data on this member": fields.nested("data").rows(SIZE_LABELS),
        "Traffic since the start": [*statistics.rows(TRAFFIC_LABELS), *_error_rows(statistics)],
        "Links to other members": list(_link_rows(statistics)),
        "Probes of other members": statistics.nested("probes").rows(PROBE_LABELS),
        "Membership": statistics.rows(MEMBERSHIP_LABELS),
        "Outcomes of suspicions": statistics.nested("suspicions_ended").rows(
            SUSPICION_OUTCOME_LABELS
        ),
        "Broadcasts and queries": statistics.nested("users").rows(MESSAGING_LABELS),
        "Dropped input [reason in metrics and JSON]": list(
            _drop_rows(statistics.nested("dropped"))
        ),
    }
    return sections | {UNLABELED_HEADING: list(fields.remaining_rows())}


def shard_sections(shards: Mapping[str, Any]) -> Sections:
    """Return the report of `coterie shards` for a response of `/v1/shards`."""
    fields = _Fields(shards)
    sections = {heading: fields.rows(labels) for heading, labels in SHARD_LABELS.items()}
    return sections | {UNLABELED_HEADING: list(fields.remaining_rows())}


def format_sections(sections: Sections) -> str:
    """Format the sections that have rows, with the values aligned in one column."""
    longest = max((len(row.label) for rows in sections.values() for row in rows), default=0)
    width = min(longest, MAX_LABEL_COLUMN_CHARS)
    paragraphs = []
    for heading, rows in sections.items():
        if rows:
            lines = [printable(f"  {row.label:<{width}}  {row.value}") for row in rows]
            paragraphs.append("\n".join([heading, *lines]))
    return "\n\n".join(paragraphs)


class _Fields:
    """A JSON object that tracks which of its fields have not been reported yet."""

    def __init__(self, content: Mapping[str, Any]) -> None:
        self.remaining = dict(content)
        self._nested: dict[str, _Fields] = {}

    def nested(self, name: str) -> _Fields:
        """Return the object in the field `name`, which is empty if the field is absent."""
        self._nested[name] = _Fields(self.remaining.pop(name, {}))
        return self._nested[name]

    def rows(self, labels: Mapping[str, Label]) -> list[Row]:
        """Report the fields that have one of `labels`."""
        return [
            Row(label.text, _format_value(self.remaining.pop(name), label.unit))
            for name, label in labels.items()
            if name in self.remaining
        ]

    def remaining_rows(self, prefix: str = "") -> Iterator[Row]:
        """Yield the unreported fields at any depth, labeled with their JSON paths."""
        for name, value in self.remaining.items():
            yield Row(prefix + name, format_json(value))
        for name, fields in self._nested.items():
            yield from fields.remaining_rows(f"{prefix}{name}.")


def _member_rows(status: _Fields) -> Iterator[Row]:
    counts = status.remaining.pop("members")
    yield Row("members", ", ".join(f"{count} {state}" for state, count in counts.items()))
    quorum = status.nested("quorum").remaining
    state, present, expected = map(quorum.pop, ("state", "present", "expected"))
    yield Row("quorum", f"{state}, {present} of {expected} expected members present")
    if missing := sorted(quorum.pop("missing", ()), key=natural_sort_key):
        yield Row("missing members", ", ".join(missing))
        command = platform.join_command(["coterie", "force-leave", *missing, *output.hint_options])
        yield Row("if they are gone permanently, run", command)


def _error_rows(statistics: _Fields) -> Iterator[Row]:
    for error_name, count in statistics.remaining.pop("undelivered", {}).items():
        yield Row(f"undeliverable, with error {error_name}", _format_value(count, "datagram"))


def _link_rows(statistics: _Fields) -> Iterator[Row]:
    links = statistics.remaining.pop("links", {})
    for name in sorted(links, key=natural_sort_key):
        rtt, window, *_ = links[name]
        rtt_text = "not measured yet" if rtt is None else f"{rtt * 1000:,.1f} ms"
        yield Row(f"{name}: round-trip time", rtt_text)
        yield Row(f"{name}: congestion window", _format_value(window, "byte"))


def _drop_rows(dropped: _Fields) -> Iterator[Row]:
    for reason, cause in DROP_CAUSES.items():
        if reason in dropped.remaining:
            count = dropped.remaining.pop(reason)
            yield Row(cause, f"{_format_value(count, 'time')} [{reason}]")


def _format_value(value: Any, unit: str) -> str:
    if value is None:
        return "none"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if not unit:
        return str(value)
    plural = f"{unit[:-1]}ies" if unit.endswith("y") else f"{unit}s"
    return f"{value:,}".removesuffix(".0") + f" {unit if value == 1 else plural}"
