"""Runs the checks of this node's machine and of the instances that were registered here, and notes
their states. To what is here, the machine is one more instance, with the id `MACHINE`.

Each check has a task of its own, so one that hangs holds up no other. Only a state that changes is
written, and so told to the other members: a thousand checks that pass cost them nothing.

When a program last reported is kept on the disk: a restart gives a silent one no more time. That is
counted by the clock of the uptime, which nobody sets; only after a restart of the machine, by the
time of day.
"""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from dataclasses import replace

import trio

from coterie.crdt import CrdtError
from coterie.crdt.values import pack, unpack
from coterie.gossip import Peer
from coterie.gossip.coordination.services import MACHINE, NO_MACHINE, Found
from coterie.node import service_definitions as definitions
from coterie.node.discovery.instances import made
from coterie.node.durations import NS
from coterie.node.log_events import log_event
from coterie.node.node_lock import NodeLock
from coterie.node.redaction import without_logins
from coterie.node.service_definitions import Check
from coterie.node.system import Machine

log = logging.getLogger("coterie")

OUTPUT_MAX = 512
"""How much of the output of a check all members hold, in characters."""

OUTPUT_EVERY = 60.0
"""Seconds after which another output is told where the state is the same."""

OUTPUTS_AT_ONCE = 3
"""So many are told at once, for a program or a person who reports something new."""

FIRST_WITHIN = 1.0
"""Seconds within which a check runs for the first time, each at another moment."""

TOGETHER = 256
"""Checks that run at the same time. Each has a connection open, and a process may have 1,024."""

COMMANDS_TOGETHER = 16
"""The same for commands."""

LATE = 0.05
"""The least seconds between two looks for reports that did not come."""

LOOK = 10.0
"""The most seconds between two such looks while the age of a report is known by the time of day
alone, which may still be set."""

REPORTS = b"t"
"""The beginning of the keys of records with the last report for a check."""

KEPT_EVERY = 0.05
"""The part of its time after which the next report for a check is kept: most come far too often."""


class Running:
    """What is known of one check beside its state."""

    def __init__(self, instance: str, check: Check, now: float) -> None:
        self.instance = instance
        self.check = check
        self.scope = trio.CancelScope()
        self.reported = now
        """When its last report came, or it began."""
        self.kept = -math.inf
        """When a report was kept on the disk."""
        self.earlier: float | None = None
        """When the last report came, in seconds since 1970, if that was before the machine started.
        """
        self.missed: tuple[str, str] | None = None
        """What such a report said, if its time was over by the time of day."""
        self.told = -math.inf
        """Until when its outputs have been told, at one in `OUTPUT_EVERY`."""
        self.passed = self.failed = 0
        """The runs in a row."""
        self.critical_for: float | None = None
        """The seconds for which it was seen to be critical; None when it is not."""
        self.noted = now
        """When it was seen last."""


class Checks:
    """The checks of one node. `run` is for its own thread, the rest for all that have a turn."""

    def __init__(self, peer: Peer, machine: Machine, door: NodeLock) -> None:
        """Where the peer has a data directory, it has the services of its last run."""
        self._peer = peer
        self._machine = machine
        self._uptime = machine.uptime
        self._started = False
        """Whether the checks of the last run are known: others begin anew."""
        self._by_instance: dict[str, tuple[Check, ...]] = {}
        self._running: dict[str, Running] = {}
        """By the id of the check."""
        self._aliases: dict[str, Running] = {}
        """Those of them that have the state of another service, or of a member."""
        self._begun: list[Running] = []
        """Those that `run` has to start."""
        self._ended: list[Running] = []
        """Those that it has to end."""
        self._woken = trio.Event()
        self._door = door
        self._requests = trio.CapacityLimiter(TOGETHER)
        self._commands = trio.CapacityLimiter(COMMANDS_TOGETHER)
        known = peer.services.own()
        if (of_machine := peer.services.get(MACHINE)) is not None:
            known[MACHINE] = of_machine
        for instance, record in known.items():
            with suppress(TypeError, ValueError):  # another release wrote them
                checks = definitions.checks(record.rest.get("checks"), instance)
                # We never keep a command: who wrote one there wants this process to run it.
                self.set(instance, tuple(check for check in checks if check.kind != "command"))
        self._started = True
        peer.services.follow(self._notice)

    # What there is to check.

    @property
    def number(self) -> int:
        """The number of all checks."""
        return len(self._running)

    def of(self, instance: str) -> tuple[Check, ...]:
        """The checks of an instance."""
        return self._by_instance.get(instance, ())

    def owner(self, check: str) -> str | None:
        """The instance that has a check of this id."""
        running = self._running.get(check)
        return None if running is None else running.instance

    def refuse_taken(self, check: Check, instance: str) -> None:
        """`ValueError` where another instance has a check of the same id."""
        owner = self.owner(check.id)
        if owner not in (None, instance):
            whose = "the machine" if owner == MACHINE else repr(owner)
            raise ValueError(f"the check {check.id!r} is one of {whose}")

    def set(self, instance: str, checks: tuple[Check, ...]) -> None:
        """Let an instance have these checks and no others. Those that it had go on."""
        ended: dict[str, Running] = {}
        for check in self._by_instance.pop(instance, ()):
            if check not in checks:
                ended[check.id] = self._running.pop(check.id)
                self._aliases.pop(check.id, None)
        self._ended += ended.values()
        for check in checks:
            if check.id not in self._running:
                running = self._running[check.id] = Running(instance, check, self._uptime())
                self._begun.append(running)
                if check.kind == "alias":
                    self._aliases[check.id] = running
                if check.kind == "ttl":
                    self._remember(running, ended.pop(check.id, None))
        for id_, former in ended.items():
            if former.check.kind == "ttl":
                self._peer.keep(REPORTS + id_.encode(), None)
        if checks:
            self._by_instance[instance] = checks

    def _notice(self, _: str) -> None:
        """Called after each change of a service, within a step."""
        if self._begun or self._ended or self._aliases:
            self._door.call_soon(lambda: self._woken.set())  # noqa: PLW0108  # of each next one

    # Running them.

    async def run(self) -> None:
        """Run all checks until this is cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                self._woken = trio.Event()
                begun, self._begun = self._begun, []
                ended, self._ended = self._ended, []
                for running in ended:
                    running.scope.cancel()
                for running in begun:
                    if running.check.kind not in ("ttl", "alias"):
                        nursery.start_soon(self._repeat, running)
                with trio.move_on_after(min(self._miss_reports(), self._look_at_others())):
                    await self._woken.wait()

    async def _repeat(self, running: Running) -> None:
        """Run one check again and again, until it is ended."""
        from coterie.node.discovery.check_runners import probe

        check, random = running.check, self._machine.random()
        limiter = self._commands if check.kind == "command" else self._requests
        with running.scope:
            await trio.sleep(random.random() * min(check.interval, FIRST_WITHIN))
            while True:
                status, output = await probe(check, limiter)
                self._judge(running, status, output)
                await trio.sleep(check.interval)

    def _judge(self, running: Running, status: str, output: str) -> None:
        """Take in the result of one run."""
        check = running.check
        if status == "critical":
            running.passed, running.failed = 0, running.failed + 1
            if running.failed < check.failures:
                if running.failed < (check.warnings or check.failures):
                    return
                status = "warning"
        else:
            running.passed, running.failed = running.passed + 1, 0
            if running.passed < check.successes:
                return
        self._note(running, status, output)

    def _look_at_others(self) -> float:
        """Give the aliases the state that theirs has now; the seconds until the next look. That is
        sooner after a change.
        """
        for running in list(self._aliases.values()):
            self._note(running, *self._aliased(running.check))
        return min((each.check.interval for each in self._aliases.values()), default=math.inf)

    def _aliased(self, check: Check) -> tuple[str, str]:
        """The state that an alias stands for: the worst of that service and of its machine."""
        (service, member), services = check.alias, self._peer.services
        member = member or self._peer.name
        what = f"the service {service!r} of {member!r}" if service else f"the member {member!r}"
        if member == self._peer.name:
            record = services.get(service) if service else NO_MACHINE
            machine = services.get(MACHINE) or NO_MACHINE
            records = [] if record is None else [Found(service, record, member, machine)]
        elif service:
            records = [each for each in services.offered_by(member) if each.id == service]
        else:
            records = [Found("", NO_MACHINE, member, services.machines().get(member, NO_MACHINE))]
        instance = next(made(self._peer, records), None)
        if instance is None:
            return "critical", f"{what} is not there"
        # An alias of the machine counts for all services there, also for that which it is about: it
        # would keep itself and others critical.
        others = (
            *(state for state in instance.checks if state.id != check.id),
            *(state for state in instance.machine_checks if state.kind != "alias"),
        )
        status = replace(instance, checks=others, machine_checks=()).status
        why = next((f": {each.name}" for each in others if each.status == status != "passing"), "")
        return status, f"{what} is {status}{why}"

    # Reports.

    def _remember(self, running: Running, former: Running | None) -> None:
        """Find out when the last report came: to a check that this one replaces, or to an earlier
        run.
        """
        if former is not None and former.check.kind == "ttl":
            running.reported, running.earlier = former.reported, former.earlier
            return
        record = None if self._started else self._peer.recall(REPORTS + running.check.id.encode())
        if record is not None:
            at, age, uptime, boot = unpack(record)
            if boot and boot == self._machine.boot():
                running.reported = uptime - age
            else:
                running.earlier, running.reported = at, running.reported - age
        self._keep(running)

    def _age(self, at: float) -> float:
        """How many seconds ago that was, by the time of day."""
        return max(0.0, self._peer.store.clock.present() / NS - at)

    def _keep(self, running: Running) -> None:
        """Keep when the last report came, and how long ago that is: the clock may be set back
        before the next start.
        """
        running.kept = now = self._uptime()
        age, at = now - running.reported, running.earlier
        if at is None:
            at = self._peer.store.clock.present() / NS - age
        record = pack([at, age, now, self._machine.boot()])
        self._peer.keep(REPORTS + running.check.id.encode(), record)

    def report(self, check: str, status: str, output: str) -> None:
        """The program that a check is about says how it is."""
        running = self._running[check]
        if running.check.kind != "ttl":
            raise ValueError(f"{check!r} is no check of the kind ttl: it is run by its member")
        running.reported, running.earlier, running.missed = self._uptime(), None, None
        if running.reported - running.kept >= KEPT_EVERY * running.check.timeout:
            self._keep(running)
        self._note(running, status, output)

    def _miss_reports(self) -> float:
        """Let the checks fail whose report did not come; the seconds until the next look."""
        now, wait = self._uptime(), math.inf
        for running in list(self._running.values()):
            if running.check.kind != "ttl":
                continue
            age = now - running.reported
            if running.earlier is not None:
                age, wait = max(age, self._age(running.earlier)), min(wait, LOOK)
            left = running.check.timeout - age
            if left > 0 and running.missed is not None:  # the clock was wrong
                (status, output), running.missed = running.missed, None
                self._note(running, status, output)
            if left <= 0:
                if running.earlier is not None and running.missed is None:
                    running.missed = self._state(running)
                self._note(running, "critical", f"no report within {running.check.timeout:g} s")
                left = running.check.timeout  # a late report is seen by itself
            wait = min(wait, left)
        return max(wait, LATE)

    # States.

    def _state(self, running: Running) -> tuple[str, str] | None:
        """The state of a check, with its output."""
        record = self._peer.services.get(running.instance)
        states = [] if record is None else record.checks
        return next(((s[3], s[4]) for s in states if s[0] == running.check.id), None)

    def _note(self, running: Running, status: str, output: str) -> None:
        """Tell the other members the state of a check, if it is news."""
        peer, now, instance, check = self._peer, self._uptime(), running.instance, running.check
        record = peer.services.get(instance)
        if record is None:  # this node leaves
            return
        # The machine may have slept since, or this process stood still: that time nobody saw.
        seen = min(now - running.noted, check.interval + check.timeout)
        running.noted = now
        if status != "critical":
            running.critical_for = None
        elif running.critical_for is None:
            running.critical_for = 0.0
        else:
            running.critical_for += seen
        if instance != MACHINE and (running.critical_for or 0.0) >= (check.deregister or math.inf):
            log.warning(
                "the service %r is deregistered: %s",
                instance,
                output[:OUTPUT_MAX],
                extra=log_event("service.deregistered", "service", "output"),
            )
            self.set(instance, ())
            peer.services.delete(instance)
            return
        states = [[*state] for state in record.checks]
        state = next((each for each in states if each[0] == check.id), None)
        if state is None:  # a member with a copy of our disk has written the record
            return
        shown = without_logins(output.strip())[:OUTPUT_MAX]
        if state[3] == status:
            told = max(running.told, now) + OUTPUT_EVERY
            if state[4] == shown or told > now + OUTPUTS_AT_ONCE * OUTPUT_EVERY:
                return
            running.told = told
        state[3:5] = status, shown
        with suppress(CrdtError):  # it has left
            peer.services.put(instance, record._replace(checks=states), always=True)
