"""Compares sharded maps with what users wrote.

Each write has a number of its own, which is its value; so the checker knows which write a reader
has found. What a reader may miss depends on how long all members have reached each other since a
write was acknowledged: after `SPREAD` nanoseconds, all have to find it for good. Where a write is
lost, the checker looks for it at every member and on every disk, and counts the members that failed
while shards lacked copies.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import reduce
from itertools import chain
from operator import or_

from coterie.crdt import CrdtError
from coterie.crdt.keys import encode_key
from coterie.crdt.shard import CONTEXT, seen_in
from coterie.crdt.values import Value, unpack
from coterie.gossip import Peer
from coterie.gossip.persistence import Persistence
from coterie.gossip.sharding.coordinator import ABSENT_OR_FOUND, OWN, Found, Place
from coterie.gossip.sharding.placement import SHARDS, bits, shard_of
from coterie.sim.environment.event_queue import SECOND, nanoseconds
from coterie.sim.environment.faults import Faults
from coterie.sim.environment.host import Host
from coterie.sim.environment.network import Network
from coterie.sim.invariants.catalog import Report
from coterie.sim.invariants.exemptions import Exemptions
from coterie.sim.invariants.membership import Process

SPREAD = 5 * SECOND
"""After so long together, all members find what was acknowledged before."""

NOTICED = 2 * SECOND
"""So long after a failure `lacking` counts the copies that it took."""

LOSS_MAX, DELAY_MAX = 0.1, SECOND // 50
"""Over a worse network, members count as cut off from each other."""


SKEW_MAX = SECOND // 20
"""If clocks differ by more, a later write may get an earlier timestamp."""


@dataclass(slots=True, eq=False)
class Write:
    """A put or a delete."""

    number: int
    process: Process
    began: int
    deletes: bool
    timestamps: tuple[int, int] = (0, 0)
    """The bounds of its timestamp, once it was acknowledged."""
    ended: int | None = None
    """When it was acknowledged."""
    dot: tuple[str, int] = "", 0
    copies: int = 0
    """How many members have to have it by then, and how many had."""
    spread: bool = False
    """Whether all members have to find it."""
    lost: bool = False
    """Whether faults took the last copy of it."""

    def __str__(self) -> str:
        return f"{'delete' if self.deletes else 'put'} {self.number} of n{self.process[0]}"


def place_of(key: str) -> Place:
    """The shard of a key, and what it is called there."""
    full = encode_key(key)
    return shard_of(full), full


class ShardingChecker:
    """Checks the entries of sharded maps, and their copies."""

    def __init__(self, hosts: Sequence[Host], exemptions: Exemptions, report: Report) -> None:
        self._hosts = hosts
        self._exemptions = exemptions
        self._report = report
        self._writes: dict[str, list[Write]] = {}
        """All of them, by key."""
        self._count = 0
        self._failed: set[int] = set()
        """The hosts whose process failed since every shard had its copies."""
        self._failed_at = 0
        self._since: int | None = None
        """Since when all members have reached each other."""
        self._at_rest: Collection[str] = ()
        """The members of a core that agrees."""
        self.expelled: set[str] = set()
        self._disruptions = 0
        """The number of address changes and expulsions at the latest check."""

    # Called as the run goes.

    def ended(self, host: Host, now: int) -> None:
        """A process ends. One that has left without its copies has not failed."""
        if self._writes and host.peer is not None and host.peer.shards.copies:
            self._settle(now)
            self._failed.add(host.index)
            self._failed_at = now
        elif self._writes:
            self._limit_copies(sum(h.peer is not None for h in self._hosts if h is not host))

    def look(self, network: Network, now: int) -> None:
        """See which writes all have to find by now, and whether each still has a copy."""
        self._settle(now)
        if not self._together(network):
            self._since = None
        elif self._since is None:
            self._since = now
        for key in self._writes:
            last = self._last(key)
            for write in self._writes[key]:
                if write.ended is not None and self._since is not None:
                    write.spread |= now - max(write.ended, self._since) >= SPREAD
            if last is not None and not self._places(key, last):
                last.lost = True
                if self._failures < last.copies:
                    self._broken(last, key, now, f"has no copy, and {self._failures} failed")

    def writes(self, host: Host, peer: Peer, key: str, now: int, *, deletes: bool) -> Write:
        """The user of a node writes an entry."""
        self._count += 1
        write = Write(self._count, (host.index, host.boots), now, deletes)
        write.copies, write.timestamps = _wanted(peer, key), self._timestamps()
        self._writes.setdefault(key, []).append(write)
        return write

    def wrote(self, peer: Peer, key: str, write: Write, now: int) -> None:
        """A write was acknowledged."""
        write.ended = now
        write.timestamps = write.timestamps[0], self._timestamps()[1]
        self._report.checked("confirmed")
        write.dot = [*peer.sharded._own[place_of(key)[0]]][-1]
        wanted = min(write.copies, _wanted(peer, key))
        write.copies = self._places(key, write)
        if write.copies + self._failures < wanted:
            self._broken(
                write, key, now, f"was acknowledged with {write.copies} of {wanted} copies"
            )

    def expects(self, host: Host, peer: Peer, key: str) -> list[Write]:
        """The writes that a read of this entry has to find, or something later."""
        shard, process = place_of(key)[0], (host.index, host.boots)
        own = peer.sharded._own.get(shard, {})
        mine = [w for w in self._writes.get(key, ()) if w.process == process and w.dot in own]
        return [w for w in self._writes.get(key, ()) if w.spread and not w.lost] + mine[-1:]

    def found(
        self, host: Host, key: str, expected: list[Write], found: Found | None, now: int
    ) -> None:
        """A read has ended."""
        if found is None or (found.kind < ABSENT_OR_FOUND and found.value is None):
            return  # out of reach
        number = None if found.value is None else unpack(found.value)
        if host.name in self.expelled:
            self._report.exempt("the reader was expelled")
            return
        # A write may have been lost while the read was pending.
        for write in [each for each in expected if not each.lost]:
            self._report.checked("found")
            is_own = write.process == (host.index, host.boots)
            if (write.spread or (is_own and found.kind == OWN)) and self._is_older(
                key, number, write
            ):
                self._report("found", host.name, now, f"{number} of {key!r}, and not {write}")

    # Called on demand.

    def waiting(self, core: Collection[str]) -> Iterator[str]:
        """In words: what the members of a core do not agree about yet."""
        if not self._writes:
            return
        hosts = [host for host in self._hosts if host.name in core and host.running]
        peers = [host.peer for host in hosts if host.peer is not None]
        whole = [
            sum(1 << n for n, copy in peer.shards.copies.items() if copy.whole) for peer in peers
        ]
        # Who is missing may have the only whole copy of a shard: it is waited for.
        known = (1 << SHARDS) - 1 if len(core) == len(self._hosts) else reduce(or_, whole, 0)
        for peer, mine in zip(peers, whole, strict=True):
            held = peer.shards.placement.held_by(peer.name) & known
            there = sum(1 << number for number in peer.shards.copies) & known
            if there != held or mine != held:
                more, less = (there & ~held).bit_count(), (held & ~mine).bit_count()
                yield f"{peer.name} has {more} shards that others hold, and lacks {less}"
        for number in bits(known) if peers else ():
            copies = [p.shards.copies[number] for p in peers if number in p.shards.copies]
            wanted = min(peers[0].shards.placement.copies, len(peers))
            if len(copies) != wanted or len({copy.shard.summary() for copy in copies}) != 1:
                yield f"{peers[0].name} and others have {len(copies)} copies of shard {number}"
                return
        self._at_rest = core

    def examine(self, now: int) -> None:
        """Compare the copies of a cluster that agrees with what was written."""
        hosts = [host for host in self._hosts if host.name in self._at_rest and host.running]
        peers = [host.peer for host in hosts if host.peer is not None]
        everybody = len(self._at_rest) == len(self._hosts)
        for key in self._writes:
            shard, full = place_of(key)
            last = self._last(key)
            for peer in peers:
                copy = peer.shards.copies.get(shard)
                if copy is None or not copy.whole or last is None or not (everybody or last.spread):
                    continue
                number = _number(copy.shard.held(full)[1])
                if self._is_older(key, number, last):
                    self._report("confirmed", peer.name, now, f"{number} of {key!r}, not {last}")

    @property
    def _failures(self) -> int:
        """The number of members that were lost since every shard had its replicas.

        A writer that has not learned of an expulsion still uses the expelled member as a replica.
        """
        return len(
            self._failed | {host.index for host in self._hosts if host.name in self.expelled}
        )

    def _broken(self, write: Write, key: str, now: int, words: str) -> None:
        self._report("confirmed", f"n{write.process[0]}", now, f"{write} of {key!r} {words}")

    def _last(self, key: str) -> Write | None:
        """The write of a key that others have to have: the latest one that was acknowledged."""
        ended = [w for w in self._writes[key] if w.ended is not None and not w.lost]
        return max(ended, key=lambda write: write.began, default=None)

    def _places(self, key: str, write: Write) -> int:
        """How many members have a write or something later, on their disks if they do not run."""
        (shard, full), number = place_of(key), 0
        hosts = [host for host in self._hosts if host.name not in self.expelled]
        for host in hosts:
            copy = host.peer.shards.copies.get(shard) if host.peer is not None else None
            number += copy is not None and (
                copy.shard.has_all([write.dot])
                or not self._is_older(key, _number(copy.shard.held(full)[1]), write)
            )
        if number:
            return number
        head = shard.to_bytes(2, "big")
        for host in hosts:
            if host.peer is None and not host.diskless:
                records = Persistence(host.disk.read(0)).take_shards()
                with suppress(CrdtError):  # it is damaged
                    number += write.dot in seen_in(records.get(head + CONTEXT, b""))
        return number

    def _is_older(self, key: str, number: int | None, last: Write) -> bool:
        """Whether what was found is from before a write. Of concurrent ones, any may win."""
        writes = self._writes[key]
        found = [w for w in writes if (w.deletes if number is None else w.number == number)]
        if not all(w is not last and w.ended is not None and w.ended < last.began for w in found):
            return False
        if any(w.timestamps[1] > last.timestamps[0] + SKEW_MAX for w in found):
            self._report.exempt("wrong clocks decided between two writes")
            return False
        return True

    def _timestamps(self) -> tuple[int, int]:
        """Return the bounds of a timestamp that any member assigns now."""
        ranges = [self._exemptions.timestamp_range(host) for host in self._hosts if host.boots]
        return min(low for low, _ in ranges), max(high for _, high in ranges)

    def _settle(self, now: int) -> None:
        """Forget earlier failures if every shard has its copies again."""
        if not self._failed or now - self._failed_at < NOTICED:
            return
        peers = [host.peer for host in self._hosts if host.running and host.peer is not None]
        # A member that does not take part yet reports that nothing is missing.
        is_known = all(p.shards.is_used and p.shards.placement.was_complete for p in peers)
        if peers and is_known and not any(peer.shards.placement.lacking() for peer in peers):
            self._failed.clear()
            self._limit_copies(len(peers))

    def _limit_copies(self, members: int) -> None:
        """Expect one replica per member in a cluster that is below the replication factor."""
        for write in chain.from_iterable(self._writes.values()):
            write.copies = min(write.copies, members + self._failures)

    def _together(self, network: Network) -> bool:
        """Whether all members that run reach each other, and know it."""
        ways = {network.faults, *(link.faults for link in network._links.values())}
        if network.cuts or not all(map(_is_good, ways)):
            return False
        disruptions = network.befell["rebound"] + len(self.expelled)
        if disruptions != self._disruptions:
            self._disruptions = disruptions
            return False
        hosts = [h for h in self._hosts if h.peer is not None and h.name not in self.expelled]
        if any(host.paused or host.service for host in hosts):
            return False
        for host in hosts:
            assert host.peer is not None
            for other in hosts:
                claim = host.peer._membership.get(other.member)
                if other.running and (
                    claim is None or not claim.state.running or claim.address != other.seen_as
                ):
                    return False
        return True


def _wanted(peer: Peer, key: str) -> int:
    """How many members have to have an entry, as its writer sees it."""
    placement = peer.shards.placement
    return min(placement.copies, len(placement.order(place_of(key)[0])))


def _number(value: Value) -> int | None:
    """The number of the write that a copy has; None for a deletion, or nothing."""
    return value if isinstance(value, int) else None


def _is_good(faults: Faults) -> bool:
    """Whether what is sent this way mostly arrives soon."""
    harmless = replace(
        faults, loss=0.0, delay=0.0, duplicate=0.0, reorder=0.0, replay=0.0, silent=0.0, mtu=0.0
    )
    quick = nanoseconds(faults.delay, "delay") <= DELAY_MAX
    return harmless == replace(Faults(), delay=0.0) and quick and faults.loss <= LOSS_MAX
