"""Checks that a read of a sharded map returns neither a stale value nor an expired one.

A read must reflect every propagated write, and the reader's own latest write even before that write
has propagated.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from coterie.crdt.core.values import unpack
from coterie.gossip.sharding import reads
from coterie.gossip.sharding.reads import AUTHORITATIVE, HAS_OWN_WRITES, ShardKey, ShardReadResult
from coterie.sim.environment.host import Host
from coterie.sim.environment.network import Network
from coterie.sim.invariants.catalog import Exemption, Report, Rule
from coterie.sim.invariants.peer_state import ProcessId, process_id
from coterie.sim.invariants.sharding.connectivity import Connectivity, is_reachable
from coterie.sim.invariants.sharding.expiry import WriteExpiry
from coterie.sim.invariants.sharding.missed_writes import MissedWrites
from coterie.sim.invariants.sharding.ordering import WriteOrder
from coterie.sim.invariants.sharding.writes import (
    Write,
    WritesByKey,
    has_write,
    own_dot,
    shard_number,
)


class Read(NamedTuple):
    """A read in progress."""

    key: str
    started_at: int
    expected: list[Write]
    """The writes that the result must not be older than."""
    sources: set[int]
    """The reachable hosts that had acknowledged the reader's latest own write, at the start."""


class ReadChecker:
    """Compares the result of each read with the writes that preceded the read."""

    def __init__(
        self,
        writes: WritesByKey,
        connectivity: Connectivity,
        order: WriteOrder,
        expiry: WriteExpiry,
        missed: MissedWrites,
        report: Report,
    ) -> None:
        self._writes = writes
        self._connectivity = connectivity
        self._order = order
        self._expiry = expiry
        self._missed = missed
        self._report = report
        self._written_keys: dict[tuple[ProcessId, int], set[bytes]] = {}
        """The keys to which each process has written, by shard."""

    def on_key_written(self, host: Host, location: ShardKey) -> None:
        """Record the start of any write. A member tracks only its latest writes to each shard."""
        shard, encoded_key = location
        self._written_keys.setdefault((process_id(host), shard), set()).add(encoded_key)

    def on_read_started(self, host: Host, key: str, network: Network, now: int) -> Read:
        """Record the start of a read, and return the writes that it must not be older than."""
        writes, process = self._writes.get(key, []), process_id(host)
        own_writes = [w for w in writes if w.process == process and w.acked_at is not None]
        written = self._written_keys.get((process, shard_number(key)), ())
        if len(written) > reads.MAX_TRACKED_OWN_WRITES:
            # The member may have forgotten the write.
            own_writes = [w for w in own_writes if w.dot == own_dot(host.process, key)]
        latest_own = sorted(own_writes, key=lambda write: write.acked_at or 0)[-1:]
        expected = [w for w in writes if w.is_propagated and not w.is_lost] + latest_own
        sources = {h for w in latest_own for h in _reachable_holders(host, key, w, network, now)}
        return Read(key, now, expected, sources)

    def check_read(
        self, host: Host, read: Read, found: ShardReadResult | None, network: Network, now: int
    ) -> None:
        """Check the result of `read`."""
        key = read.key
        if found is None or (found.authority < AUTHORITATIVE and found.value is None):
            # The read failed, or only an incomplete replica reported the key as absent.
            return
        number = None if found.value is None else unpack(found.value)
        if self._report.exempt(
            Exemption.READER_EXPELLED, when=host.name in self._connectivity.expelled
        ):
            return
        for write in self._writes.get(key, ()):
            if write.number == number and self._expiry.must_have_expired(write, read.started_at):
                detail = f"read {write} of {key!r} after its expiry"
                self._report(Rule.FRESH_SHARD_READ, host.name, now, detail)
        # A write may have been lost while the read was pending.
        for write in [w for w in read.expected if not w.is_lost]:
            self._report.checked(Rule.FRESH_SHARD_READ)
            # `is_due` means that the result must reflect this write.
            is_due = write.is_propagated
            if write.process == process_id(host):
                # A reader must see its own write sooner: if the result claims to include it, or if
                # one holder was reachable both at the start and at the end of the read.
                holders = _reachable_holders(host, key, write, network, now)
                is_due |= found.authority == HAS_OWN_WRITES or not read.sources.isdisjoint(holders)
            if not is_due or not self._order.is_older(key, number, write):
                continue
            if not self._missed.is_out_of_reach(host.process, key, write):
                detail = f"read {number} for {key!r}, expected {write}"
                self._report(Rule.FRESH_SHARD_READ, host.name, now, detail)


def _reachable_holders(
    reader: Host, key: str, write: Write, network: Network, now: int
) -> Iterator[int]:
    """Yield the hosts that acknowledged `write`, still have it, and respond to `reader`."""
    for host, peer in write.holders:
        is_holder = host.peer is peer and has_write(peer, key, write)
        if is_holder and (host is reader or is_reachable(reader, host, network, now)):
            yield host.index
