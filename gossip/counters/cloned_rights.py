"""Returns the bounded-counter rights of a clone to the member whose data directory it has copied.

The clone writes a will for each replica that it has inherited, and `rights.py` then executes it.
It skips the replicas that are on loan, because a new will would erase the name of the lender.
"""

from itertools import islice

from coterie.crdt import BoundedCounter
from coterie.crdt.types.bounded_counter import balance_of_row, hand_over
from coterie.gossip.counters.heirs import RightsJob, Will
from coterie.gossip.counters.orphaned_rights import MAX_BLOCKING_SCAN_VALUES
from coterie.gossip.member import Claim, replica_name


class ClonedRights(RightsJob):
    """Passes a clone's rights to its original."""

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
