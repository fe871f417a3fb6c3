"""Checks that nothing changes when somebody repeats a datagram.

Only the datagrams that will be repeated are followed. The first copy that counts at its receiver is
no repetition, however late it is; any other must leave the process as it was: its members, data,
secrets and rate limits, the numbers of the datagrams that it has taken, and what its user was told.
"""

from __future__ import annotations

from coterie.gossip import MemberEvent, Peer, QueryAnswered, QueryAsked, Transmit, UserEvent
from coterie.gossip.wire.envelope import CALL, decode_notice
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report

TOLD = (MemberEvent, UserEvent, QueryAsked, QueryAnswered)
"""What a user hears of. The log may say that somebody has another secret."""

State = dict[str, object]
"""What no repetition may change, by its name."""


class ReplaysChecker:
    """Checks the datagrams that somebody repeats."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._receivers: dict[bytes, tuple[int, bool]] = {}
        """The datagrams that are repeated, each with its receiver, and whether it has counted."""

    def recorded(self, receiver: Host, datagram: bytes) -> None:
        """Somebody records a datagram that is sent to this host, and will repeat it."""
        if decode_notice(datagram) is None:  # a notice is not sealed: any host can make one
            self._receivers[datagram] = receiver.index, False

    def before(self, host: Host, peer: Peer, datagram: bytes) -> State | None:
        """The state of a process that is about to handle a datagram, if it must not change."""
        if datagram not in self._receivers or peer._replication.has_to_push:
            return None  # what its user has written goes out with any step
        receiver, counted = self._receivers[datagram]
        is_first = host.index == receiver and not counted and datagram[:1] != CALL
        return {"drops": peer._drops.total()} if is_first else state_of(peer)

    def after(
        self, host: Host, peer: Peer, datagram: bytes, before: State | None, now: int
    ) -> None:
        """The process has handled it."""
        if before is None:
            return
        if "drops" in before:
            if peer._drops.total() == before["drops"]:
                self._receivers[datagram] = host.index, True
            return
        self._report.checked("replay")
        sent = [len(e.datagram) for e in peer._outbox.effects if isinstance(e, Transmit)]
        most = len(datagram) if datagram[:1] == CALL else 0
        after = state_of(peer)
        changed = [name for name, value in after.items() if value != before[name]]
        if len(sent) > 1 or sum(sent) > most:
            changed.append(f"{len(sent)} datagrams of {sum(sent)} bytes were sent")
        if changed:
            self._report("replay", host.name, now, f"a repeated datagram changed: {changed}")


def state_of(peer: Peer) -> State:
    """The state of a process, as far as repetitions could change it."""
    pairs = peer._channel.pairs._pairs.items()
    told = [effect for effect in peer._outbox.effects if isinstance(effect, TOLD)]
    return {
        "members": peer._membership.claims(),
        "data": (peer.store.version, peer.digest()),
        "secrets": (peer.keys.ring, peer.keys._marks.copy()),
        "numbers": {ends: (pair.top, pair.taken) for ends, pair in pairs if pair.top},
        "rate limits": [*peer._dispatcher._rate_limiter._tokens.items()],
        "what its user was told": told,
    }
