"""The names of the events that an agent logs, for programs that read its log.

A sentence of the log may be worded anew at any time. Its event keeps the name that it has here, and
`docs/diagnosing.md` lists all of them.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from typing import Any

from coterie.node.warning_messages import WORDS

OTHER = "other"
"""The event of a sentence that is not listed: of another library, or printed past the log."""

EVENTS = {
    # The agent.
    "listening: gossip=%s": "agent.listening address",
    "listening for other machines: gossip=%s": "agent.listening address",
    "ready: name=%s gossip=%s http=%s": "agent.started member address http",
    "HTTP is answered at %s too": "http.listening http",
    "probes are answered at http://%s": "http.listening http",
    "leaving": "agent.leaving",
    "left": "agent.left",
    "announced address: %s, where others see this node, in place of %s": (
        "address.changed address former"
    ),
    "the service manager at NOTIFY_SOCKET was not told %s: %s": "supervisor.unreached what reason",
    "%d membership events were not logged: too many at once": "log.gap count",
    "%d log lines are missing here: nobody read them": "log.gap count",
    "the agent has ended, because of an error in it": "agent.crashed",
    # Members.
    "MemberJoined: %s at %s": "member.joined member address",
    "MemberSuspected: %s at %s": "member.suspected member address",
    "MemberRecovered: %s at %s": "member.recovered member address",
    "MemberFailed: %s at %s": "member.failed member address",
    "MemberLeft: %s at %s": "member.left member address",
    "MemberUpdated: %s at %s": "member.updated member address",
    # Addresses.
    "this machine no longer has the address %s, so this node reaches no member": (
        "address.lost address"
    ),
    "no join address can be called: bind is %s, and %s has another address family": (
        "join.uncallable address other"
    ),
    "%s cannot be resolved and is tried again: %s": "join.unresolved host reason",
    "no member answers at %s; is that the address of one?": "join.unanswered address",
    "%s in %s cannot be resolved: %s": "join.unresolved host file reason",
    "other machines may not find this one: %s (%s); try: the same free port for all addresses in"
    " `join`, on all machines": "port.taken what reason",
    "%s (%s): agents and earlier releases find this application here only if their `join` names"
    " port %d": "port.shared what reason port",
    "new processes may not find this one: %s": "group.hidden reason",
    # Data.
    "%s has no process, and something that others lack: bringing in": "data.part_found path",
    "%s has no process, and cannot be brought in: %s": "data.part_unusable path reason",
    "%s has no process, and cannot be sealed: %s": "data.part_unusable path reason",
    "%s is missing, and this data directory was in use: its latest changes are lost here, unless"
    " another program has moved them into state.db": "data.log_missing path",
    "the state cannot be saved (%s); try: %s": "data.unsaved reason remedy",
    "what was erased is still in the data directory: %s": "data.not_erased reason",
    "this node has %d bytes of data, and %s is %d": "data.nearly_full size setting limit",
    # Settings and secrets.
    "the secret is not one that `coterie keygen` printed: from one recorded datagram,"
    " passphrases can be tried": "secret.weak",
    "the new secret is not one that `coterie keygen` printed": "secret.weak",
    "the secret in the settings has changed: %s": "secret.set reason",
    "a disk key is not one that `coterie keygen` printed: passphrases can be tried on a stolen"
    " disk": "secret.weak",
    "without a data directory, there is nothing that the disk key could seal": "secret.unused",
    "secret_file: %s can be read by every user; try: chmod 600": "secret.exposed path",
    "disk_key_file: %s can be read by every user; try: chmod 600": "secret.exposed path",
    "%s has no settings": "settings.empty path",
    "secret_file: %s is used, not %s, which is there too": "settings.ambiguous path other",
    "settings were read again; changed: %s": "settings.read changed",
    "a restart is needed for new settings: %s": "settings.waiting changed",
    "the settings stay as they were: %s": "settings.refused mistake",
    "the settings are not read again while the agent starts": "settings.refused",
    # HTTP.
    "tokens and data pass the network as they are; try: --http-cert": "http.unencrypted",
    "HTTP is not answered; trying again in %g s": "http.failed seconds",
    "an error in the agent has closed a connection": "http.connection_failed",
    "an error in the agent": "http.request_failed",
    "an error in the agent has ended a request": "http.request_failed",
    "a gRPC call failed": "grpc.failed",
    "HTTP clients have to wait: %s": "http.full reason",
    "Consul's clients have to wait: %s": "consul.full reason",
    "%s; this is left out": "tokens.line_refused reason",
    "%s was read again: tokens=%d": "tokens.read path count",
    "%s has no tokens any more, so the former ones stay valid": "tokens.refused path",
    "%s; the certificate as it was is used on": "certificate.refused reason",
    "%s: the certificate was read again": "certificate.read path",
    "%s: %s can be read by every user; try: chmod 600": "certificate.key_exposed setting path",
    "http_cert: the certificate in %s is valid from %s on": "certificate.early path date",
    "http_cert: the certificate in %s expires on %s": "certificate.expiring path date",
    "http_cert: the certificate in %s has expired on %s, so clients refuse it": (
        "certificate.expired path date"
    ),
    "%s lacks its last %d records; see `coterie audit verify`": "audit.shortened path count",
    "changes are missing in the audit log %s: %s": "audit.failed path reason",
    "%s is written again, and lacks %d changes": "audit.resumed path count",
    # Services.
    "DNS is answered at %s": "dns.listening address",
    "the DNS question %s was not answered": "dns.question_failed question",
    "Consul's clients are answered at http://%s": "consul.listening address",
    "Consul's clients are answered at https://%s": "consul.listening address",
    "tokens and data of Consul's clients pass the network as they are": "consul.unencrypted",
    "%s %s was not answered": "consul.request_failed method target",
    "%s: no answers; trying again in %g s": "discovery.failed what seconds",
    "the service %r has a name that DNS cannot carry": "service.not_in_dns service",
    "the service %r is deregistered: %s": "service.deregistered service output",
    # Broadcasts, queries and their commands.
    "the answer to a query about %r failed": "query.failed topic",
    "queries about %r are declined: too many wait for the command": "query.declined topic",
    "up to %d events are lost to the commands": "broadcast.lost count",
    "events about %r are dropped: %d wait for the command": "broadcast.dropping topic waiting",
    "%d events about %r were dropped": "broadcast.dropped count topic",
    "the command `%s` for the %s %r of %s %s%s": (
        "command.failed command kind topic member reason output"
    ),
}
"""The event of each sentence as the source has it, and the names of the values in it."""

SENTENCES = {
    "the terminal was closed{rest}": "agent.signalled",
    "SIG{rest}": "agent.signalled",
    "/readyz is 200{rest}": "agent.ready",
    "on_query: the command {command}": "command.missing",
    "on_event: the command {command}": "command.missing",
    "{member} at {at} cannot be reached from here {reason}": "address.unreachable",
    "{at} cannot be reached from here {reason}": "address.unreachable",
    "NameConflict: {member} at {at}: another process at {rival} has {rest}": "name.conflict",
    "{variable} is no setting; did you mean {other}?": "settings.misspelt",
    "{variable} is no setting: {other} has no variable{rest}": "settings.misspelt",
    WORDS["unread"]: "secret.differs",
    WORDS["unreadable"]: "secret.differs",
    WORDS["elsewhere"]: "secret.differs",
    WORDS["version"]: "version.differs",
    WORDS["not admitted"]: "name.refused",
    WORDS["unreached"]: "address.unreached",
    WORDS["alone"]: "agent.alone",
    WORDS["closed"]: "secret.unsafe",
    WORDS["secret lost"]: "secret.lost",
    WORDS["outdated"]: "secret.outdated",
    WORDS["last holder"]: "data.unheld",
    WORDS["repaired"]: "data.repaired",
    WORDS["renamed"]: "name.changed",
    WORDS["copied"]: "data.copied",
}
"""Those of sentences that are made in another place than the one that logs them."""

FORMER = frozenset({"http.not_copied"})
"""Events of earlier releases that no longer happen. No other one gets their names."""

USERS = frozenset({"command", "mistake", "output", "question", "target", "topic"})
"""Values that may have what users wrote; `coterie debug` leaves them out."""

_PATTERNS = {
    re.compile(re.sub(r"\\{(\w+)\\}", r"(?P<\1>.*?)", re.escape(text)), re.DOTALL): event
    for text, event in SENTENCES.items()
}


def event_of(record: logging.LogRecord) -> tuple[str, Mapping[str, Any]]:
    """The name of the event that a record tells of, and its values by their names."""
    event, *names = EVENTS.get(record.msg, OTHER).split()
    if event != OTHER:
        values = record.args if isinstance(record.args, tuple) else ()
        return event, {
            name: value if isinstance(value, int | float) else str(value)
            for name, value in zip(names, values, strict=True)
        }
    text = record.getMessage()
    for pattern, event in _PATTERNS.items():
        if found := pattern.fullmatch(text):
            groups = found.groupdict()
            groups.pop("rest", None)
            return event, {"address" if k == "at" else k: value for k, value in groups.items()}
    return OTHER, {}
