"""What `coterie doctor` finds out at an agent that answers.

Each check measures something, or reads what the node knows, and returns what is wrong. A limit
beyond which something counts as wrong is our choice, unless its docstring has a source.
"""

from __future__ import annotations

import logging
import os
import resource
import shlex
import shutil
import tempfile
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import trio

from coterie.agent.access.certificates import SOON, Certificates, date
from coterie.agent.diagnosis.findings import Finding, shortage
from coterie.agent.process.log_format import RECENT, Past
from coterie.gossip import Address
from coterie.gossip.decrypt_failures import Source
from coterie.node import internal_api as inner
from coterie.node.config import place_of
from coterie.node.diagnosis.process_stats import VITALS
from coterie.node.discovery.instances import Instance, member_check
from coterie.node.driver import clock
from coterie.node.durations import NS
from coterie.node.node import Node

PADDING = bytes(700)
"""Makes the datagrams of a question and its answer nearly as large as those with data."""

ANSWER_SECONDS = 1.0
"""Seconds that other members have to answer."""

CLOCK_SECONDS = 1.0
"""Seconds by which clocks may differ. Of two writes to one key, the later one by the clocks counts,
and entries with a time to live end by them."""

SYNC_SECONDS = 0.1
"""Seconds that a disk may take until data is safe on it."""

SYNCS = 5
"""How often that is measured."""

LAG_SECONDS = 0.1
"""Seconds by which timers may be late. Members that wait longer for an answer suspect this one."""

TIMERS, PAUSE = 20, 0.01
"""How many timers are measured, and the seconds of each."""

SOURCES_NAMED = 8
"""The most hosts that are named because their datagrams do not open; `-o json` has more."""

OUTPUT_SHOWN = 200
"""The characters of the output of a check that a finding has."""

SERVICES_NAMED = 8
"""The most services that are named because they are not well."""

FILES_MIN = 1024
"""File descriptors that a process should be allowed: the usual limit."""

NEARLY = 0.8
"""The part of a limit from which on it is nearly reached."""

TIME = "a time service like chrony, on both machines"

LATELY = 660.0
"""Seconds for which an event of the log is news. The log repeats a trouble after 600."""

NAMING = ("secret.differs", "version.differs")
"""Events of the log that name who sends what cannot be read."""

EXAMINED = ("certificate.expiring", "certificate.expired")
"""Events of the log that are no findings of their own, because their cause is looked at."""


async def examine(node: Node, certificates: Certificates | None = None) -> dict[str, Any]:
    """All that is wrong, and what was measured. This takes a second or two."""
    checkup = Checkup(node)
    async with trio.open_nursery() as nursery:
        for check in (checkup.links, checkup.clocks, checkup.timers, checkup.disk):
            nursery.start_soon(check)
    checkup.services()
    checkup.datagrams()
    checkup.measured["common_ports"] = [*inner.common_ports(node)]
    checkup.state()
    checkup.files()
    if certificates is not None:
        checkup.certificate(certificates.expiry())
    checkup.log()
    checkup.strangers()
    findings = [each._asdict() for each in sorted(checkup.findings)]
    return {"findings": findings, "measured": dict(sorted(checkup.measured.items()))}


class Checkup:
    """One examination of a node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.findings: list[Finding] = []
        self.measured: dict[str, Any] = {}
        self._unopened: dict[str, Source] = {}
        """The hosts that have sent datagrams lately which do not open."""

    def _found(self, check: str, what: str, remedy: str = "") -> None:
        self.findings.append(Finding(check, what, remedy))

    def state(self) -> None:
        """Whether the node can be relied on, and sees the members that it expects."""
        node = self._node
        if not node.readiness.ready:
            self._found("ready", f"the agent is not ready: {node.readiness.reason}")
        failed = inner.peer(node).failed()
        if failed:
            names = " ".join(failed[:8])
            more = f" and {len(failed) - 8} more" if len(failed) > 8 else ""
            remedy = f"start again what has failed, or coterie force-leave {names}"
            self._found("members", f"failed: {', '.join(failed[:8])}{more}", remedy)
        quorum = node.quorum
        # The state follows some seconds after the count: that most are back is no trouble.
        if quorum.state == "minority" and 2 * quorum.present <= quorum.expected:
            what = f"this agent sees {quorum.present} of {quorum.expected} expected members"
            self._found("members", what, "coterie info names those that are missing")

    async def links(self) -> None:
        """Whether other members reach this one at the address that it announces, and it them."""
        node = self._node
        found = await node.reachability(ANSWER_SECONDS)
        own = node.name
        deaf = [row["from"] for row in found["unreached"] if row["to"] == own]
        lost = [row["to"] for row in found["unreached"] if row["from"] == own]
        if deaf:
            what = f"{', '.join(deaf)} cannot reach this agent at {node.address}"
            port = node.address.port
            self._found("address", what, f"allow UDP {port} to this machine; --advertise ADDRESS")
        if lost:
            what = f"this agent cannot reach {', '.join(lost)}"
            self._found("address", what, "coterie reachability; allow UDP between the machines")
        others = len(found["unreached"]) - len(deaf) - len(lost)
        if others:
            self._found(
                "address", f"{others} links between others are down", "coterie reachability"
            )

    async def clocks(self) -> None:
        """Whether the clocks of the members agree, and full datagrams arrive both ways."""
        node = self._node
        offsets, silent = await self._ask(PADDING, None)
        if silent:  # they may be slow, or only small datagrams pass
            small, silent = await self._ask(b"", silent)
            offsets |= small
            if silent:
                what = f"{', '.join(silent)} did not answer within {ANSWER_SECONDS:g} s"
                self._found("members", what, f"coterie why {silent[0]}")
            if small:
                what = f"large datagrams are lost between this agent and {', '.join(sorted(small))}"
                remedy = "an MTU of 1280 or more on the way; firewalls that drop fragments"
                self._found("datagrams", what, remedy)
        if node.statistics().undelivered.get("EMSGSIZE"):
            what = (
                "this machine could not send datagrams, because they are too large for its network"
            )
            self._found("datagrams", what, "an MTU of 1280 or more")
        offsets.pop(node.name, None)
        self.measured["clock_offsets"] = {name: round(by, 3) for name, by in offsets.items()}
        apart = {name: by for name, by in offsets.items() if abs(by) > CLOCK_SECONDS}
        if len(apart) > max(1, len(offsets) / 2):
            by = median(apart.values())
            self._found("clock", f"this machine's clock is {apart_from(-by)} the others", TIME)
            return
        for name, by in apart.items():
            self._found("clock", f"that of {name} is {apart_from(by)} this machine's", TIME)

    async def _ask(
        self, padding: bytes, names: Sequence[str] | None
    ) -> tuple[dict[str, float], list[str]]:
        """By how many seconds the clocks of members are ahead, and who did not answer."""
        asked = time.time_ns()
        answers = await self._node.query(VITALS, padding, timeout=ANSWER_SECONDS, where=names)
        offsets = {}
        async for answer in answers:
            middle = (asked + time.time_ns()) / 2
            if (
                isinstance(answer.payload, dict)
                and type(clock := answer.payload.get("clock")) is int
            ):
                offsets[answer.responder] = (clock - middle) / NS
        return offsets, list(answers.silent)

    async def timers(self) -> None:
        """Whether the event loop goes round in time."""
        late = []
        for _ in range(TIMERS):
            due = trio.current_time() + PAUSE
            await trio.sleep_until(due)
            late.append(trio.current_time() - due)
        self.measured["loop_lag"] = round(max(late), 4)
        if max(late) > LAG_SECONDS:
            what = f"timers of this agent fire up to {max(late):.2f} s late"
            self._found("lag", what, "more CPU for this machine, or fewer programs on it")

    async def disk(self) -> None:
        """Whether the disk of the data directory is fast and has room."""
        if self._node.config.data_dir is None:
            return
        directory = place_of(self._node.config.data_dir)
        alone = trio.CapacityLimiter(1)
        try:
            took = await trio.to_thread.run_sync(time_of_sync, directory, limiter=alone)
            free = shutil.disk_usage(directory).free
            self.findings += shortage(directory, free)
        except OSError as error:
            self._found("disk", f"{directory} cannot be written to ({error.strerror})")
            return
        self.measured |= {"disk_sync": round(took, 4), "disk_free": free}
        if took > SYNC_SECONDS:
            what = f"an fsync in {directory} takes {took:.2f} s"
            self._found("disk", what, "a faster disk, or one that other programs do not write to")

    def services(self) -> None:
        """Whether each service has an instance that takes requests, and each check a member that
        runs it.
        """
        if inner.unheard(self._node):
            return
        services, sick = self._node.services, list[Finding]()
        lost: dict[str, list[str]] = {
            name: ["its machine"] for name, checks in services.machine_checks().items() if checks
        }
        for name in services.names():
            instances = services.instances(name)
            for each in instances:
                lost.setdefault(each.member.name, []).append(name)
            if instances and not any(each.healthy for each in instances):
                what = f"{name} has no healthy instance, of {len(instances)}"
                why = next(filter(None, map(why_critical, instances)), "")
                remedy = f"coterie services list {shlex.quote(name)}"
                sick.append(Finding("services", f"{what} ({why})" if why else what, remedy))
        for name in sorted(lost):
            member = inner.peer(self._node).services.member(name)
            if member is not None and member_check(member) is not None:
                about = ", ".join(dict.fromkeys(lost[name][:SERVICES_NAMED]))
                what = f"{name} has failed, and nothing runs its checks: of {about}"
                remedy = f"start {name} again, or coterie force-leave {shlex.quote(name)}"
                sick.append(Finding("services", what, remedy))
        self.findings += sick[:SERVICES_NAMED]
        if len(sick) > SERVICES_NAMED:
            what = f"{len(sick) - SERVICES_NAMED} more are not well"
            self._found("services", what, "coterie services")

    def datagrams(self) -> None:
        """Which hosts send datagrams that do not open, how many, and when they did last."""
        self.measured["dropped"] = dict(self._node.statistics().dropped)
        now, told = time.time(), []
        for source in inner.peer(self._node).unopened():
            age = (clock() - source.last) / NS
            last = datetime.fromtimestamp(now - age, UTC).isoformat(timespec="milliseconds")
            address = str(source.address)
            told.append({"address": address, "datagrams": source.datagrams, "last": last})
            if age < LATELY:
                self._unopened[source.address.host] = source
        self.measured["unopened"] = told

    def strangers(self) -> None:
        """The hosts among them that the log does not name: no members run there."""
        others = list(self._unopened.values())
        for source in others[:SOURCES_NAMED]:
            past = ago((clock() - source.last) / NS)
            do = "does" if source.datagrams == 1 else "do"
            what = f"{source.datagrams} from {source.address} {do} not open, the last {past}"
            self._found("datagrams", what, "tcpdump, which shows what they are")
        if len(others) > SOURCES_NAMED:
            what = f"those of {len(others) - SOURCES_NAMED} other hosts do not open either"
            self._found("datagrams", what, "coterie doctor -o json")

    def files(self) -> None:
        """Whether this process may open enough files."""
        most, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        used = 0
        with suppress(OSError):
            used = len(os.listdir("/dev/fd"))
        self.measured |= {"files": used, "files_limit": most}
        if most != resource.RLIM_INFINITY and (most < FILES_MIN or used > NEARLY * most):
            what = f"this agent has {used} files and connections open, and may have {most}"
            self._found("files", what, "ulimit -n 65536, or LimitNOFILE= of its service")

    def certificate(self, ends: float) -> None:
        """Whether the certificate of the HTTP server needs to be renewed."""
        left = ends - time.time()
        if left < SOON:
            what = f"that of this agent {'has expired' if left < 0 else 'expires'} on {date(ends)}"
            self._found("certificate", what, "a new one in the same file")

    def log(self) -> None:
        """What the log has warned of lately, and how long ago: it may be over. That names also who
        sends what cannot be read; then the number of such datagrams follows.
        """
        now = time.time()
        said = dict[tuple[str, str], Past]()
        for past in RECENT.since(now - LATELY, logging.WARNING):
            about = past.message
            if past.event in NAMING:  # either side may say that it cannot read the other
                about = Address.parse(past.values["address"]).host
            known = said.get((past.event, about))
            # What arrives here comes first: it has a number.
            if past.event not in EXAMINED and not (known and known.message.startswith("what ")):
                said[past.event, about] = past
        for (event, _), past in said.items():
            source = None
            if event in NAMING:
                source = self._unopened.pop(Address.parse(past.values["address"]).host, None)
            count = "" if source is None else f" ({counted(source.datagrams, 'datagram')})"
            self._found(event, f"{ago(now - past.time)}: {past.message}{count}")


def counted(number: int, what: str) -> str:
    """So many of a thing."""
    return f"{number} {what}{'' if number == 1 else 's'}"


def why_critical(instance: Instance) -> str:
    """What the first check says of an instance that takes no requests."""
    if instance.maintenance is not None:
        return f"maintenance {instance.maintenance}".strip()
    checks = (member_check(instance.member), *instance.checks, *instance.machine_checks)
    found = [each for each in checks if each is not None and each.status == "critical"]
    return " ".join((found[0].output or found[0].notes).split())[:OUTPUT_SHOWN] if found else ""


def apart_from(seconds: float) -> str:
    """How a clock goes that is so many seconds ahead."""
    return f"{abs(seconds):.1f} s {'ahead of' if seconds > 0 else 'behind'}"


def ago(seconds: float) -> str:
    """How long ago something was, for a reader."""
    return f"{seconds:.0f} s ago" if seconds < 60 else f"{seconds / 60:.0f} min ago"


def time_of_sync(directory: str | Path) -> float:
    """The seconds that it takes until a page is on the disk: the median of some tries."""
    took = []
    with tempfile.TemporaryFile(dir=directory) as file:
        for _ in range(SYNCS):
            file.write(bytes(4096))
            file.flush()
            began = time.perf_counter()
            os.fsync(file.fileno())
            took.append(time.perf_counter() - began)
    return median(took)


def median(numbers: Iterable[float]) -> float:
    """The middle one; the `statistics` of the standard library take a megabyte."""
    ordered = sorted(numbers)
    return ordered[len(ordered) // 2]
