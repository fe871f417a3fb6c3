"""Passes on the bounded-counter rights of a process that keeps running, but must not keep them.

* A master has forked a server's workers, and serves no requests itself. The rights that it inherits
  would never be spent, so it passes them to a worker.
* A clone has started from a copy of a running member's data directory. The rights that it has
  taken from the directory's earlier processes belong to that member, so it returns them.

Both write a will for each replica that they have inherited, and `rights.py` then executes it.
Both skip the replicas that are on loan, because a new will would erase the name of the lender.
"""

from __future__ import annotations

from functools import partial
from itertools import islice

from coterie.crdt import BoundedCounter
from coterie.crdt.types.bounded_counter import balance_of_row, hand_over
from coterie.gossip.counters.heirs import RightsJob, Will
from coterie.gossip.counters.orphaned_rights import MAX_BLOCKING_SCAN_VALUES
from coterie.gossip.member import ALIVE, Claim, replica_name
from coterie.gossip.timing import MILLISECOND

MIN_WORKER_AGE_NS = 200 * MILLISECOND
"""How long a master watches a worker before it passes rights on. The worker may be leaving."""


class RightsForwarding(RightsJob):
    """Passes a master's rights to a worker, and a clone's rights to its original."""

    is_master = False

    def become_master(self) -> None:
        """Pass inherited rights to a worker on this host from now on."""
        self.is_master = True
        self._work.add("rights")

    def run_pending(self, now: int) -> None:
        """Choose the worker that gets a master's rights, unless one is already being watched."""
        if self.is_master and "worker" not in self._timers and (worker := self._choose_worker()):
            pass_on = partial(self._pass_to_worker, worker)
            self._timers.set("worker", now + MIN_WORKER_AGE_NS, pass_on)

    def _choose_worker(self) -> Claim | None:
        host = self._membership.me.address.host
        return self._heirs.choose_heir(
            other
            for other in self._membership.full_others()
            if other.address.host == host and other.state is ALIVE and not other.is_storage_only
        )

    def _pass_to_worker(self, worker: Claim, _: int) -> None:
        """Name `worker` in the wills of the inherited replicas, if it is still the best choice."""
        if worker != self._choose_worker() or not self._maps.may_write:
            self._work.add("rights")
            return
        for replica in self._heirs.predecessors_of(self._store.replica):
            if replica not in self._heirs.loans:
                self._heirs.write_will(replica, Will(replica_name(worker.extensions)))

    def return_to_original(self, original: Claim) -> None:
        """Return all rights to `original`, the member whose data directory this process cloned."""
        if not original.extensions or self._store.frozen:
            return
        me = self._store.replica
        heir = replica_name(original.extensions)
        incoming = [name for name, will in self._heirs.pending_wills.items() if will.heir == me]
        for replica in (*self._heirs.predecessors_of(me), *incoming):
            if replica == heir:
                # The copied directory named the original as an earlier process, so this process
                # made itself the original's heir. The original is running, and needs no heir.
                self._heirs.name_heir(replica, None)
            elif replica not in self._heirs.loans:
                self._heirs.write_will(replica, Will(heir))
        # This process keeps running and so has no heir. The rights in its own row need a transfer.
        counters = (each for each in self._store.values_of_type(BoundedCounter) if each is not None)
        with self._store.unlimited():
            for counter in islice(counters, MAX_BLOCKING_SCAN_VALUES):
                hand_over(counter, me, heir, limit=balance_of_row(counter, me))
