"""Decides whether the bounded-counter rights of an exited process must have reached an heir.

`docs/guarantees.md` names the heir of each process. The heir may exit too, so the rights pass
along a chain of processes. An exemption applies to one holder, and only if a documented exception
affects a process in the chain of that holder.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from coterie.crdt import BoundedCounter
from coterie.gossip.replication import failure_notices
from coterie.sim.environment.host import Host
from coterie.sim.invariants.exemptions import Boot, Exemptions

LATE_RIGHTS = "rights may have arrived after the horizon"


def why_stranded(
    exemptions: Exemptions, counter: BoundedCounter, replica: str, core: Sequence[Host]
) -> str:
    """Return why the rights of `replica` may not have reached `core`, or "" if they must have."""
    holder = exemptions.processes[replica]
    # An heir takes the saved increments of the holder at once, so only other rights can be late.
    is_recipient = any(replica in dict(row.handed) for row in counter._rows().values())
    may_be_late = is_recipient or holder.has_unsaved_updates
    obstacles = _obstacles(exemptions, holder, core)
    return next((each for each in obstacles if each != LATE_RIGHTS or may_be_late), "")


def _obstacles(exemptions: Exemptions, holder: Boot, core: Sequence[Host]) -> Iterator[str]:
    """Yield the exceptions that apply to `holder`, and to the processes that inherit from it."""
    pending, visited = [holder], set[Boot]()
    while pending:
        boot = pending.pop()
        if boot in visited:
            continue
        visited.add(boot)
        if boot.exited is None:
            if boot.host not in core or not boot.peer.readiness.ready:
                yield "the heir of the rights is cut off or not ready"
            continue
        if boot.heir:
            yield from _handoff_obstacles(exemptions, boot, core)
            pending.append(exemptions.processes[boot.heir])
        # A process that may be a clone does not hand off the rights of its predecessors.
        if not boot.heir or boot is not holder:
            yield from _directory_obstacles(exemptions, boot, core)
            pending += [boot.next_in_directory] if boot.next_in_directory else []


def _handoff_obstacles(exemptions: Exemptions, boot: Boot, core: Sequence[Host]) -> Iterator[str]:
    if not core[0].process.context().covers(boot.peer.context()):
        yield "the last writes of a leaving process were lost"
    if boot.left_at + boot.peer._timing.horizon <= boot.host.clocks.elapsed + exemptions.slack:
        yield "the record of the heir has expired" if boot.left_unready else LATE_RIGHTS


def _may_have_stopped_waiting(exemptions: Exemptions, boot: Boot) -> bool:
    """Return whether the directory of `boot` may have forgotten it while a sender was absent."""
    timing = boot.peer._timing
    waited = boot.host.clocks.elapsed + exemptions.slack - boot.started
    if waited >= timing.horizon or exemptions.updates >= timing.horizon_events:
        return True
    is_overdue = waited >= min(failure_notices.EXITED_MEMBER_WAIT_NS, timing.reap_after)
    diskless = (each for each in exemptions.processes.values() if each.directory is None)
    return any(is_overdue or each.was_forced_out for each in diskless)


def _directory_obstacles(exemptions: Exemptions, boot: Boot, core: Sequence[Host]) -> Iterator[str]:
    successor = boot.next_in_directory
    if successor is None or boot.may_be_unsaved or boot.directory in exemptions.copied:
        yield "no directory remembers the holder of the rights"
        return
    if _may_have_stopped_waiting(exemptions, boot):
        yield LATE_RIGHTS
    if successor.peer.name not in boot.names or len(successor.names) > 1:
        members, expected = {host.member for host in core}, successor.host.expected or ()
        if len(core) < len(exemptions.boots) or not members.issuperset(expected):
            yield "a renamed heir waits for an expected member"
