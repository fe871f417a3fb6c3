"""Finds out when every member has seen a write, and has sent what it wrote before seeing it."""

from collections.abc import Callable, Iterable

from coterie.crdt import CausalContext, Store
from coterie.gossip.member import Claim


class Confirmation:
    """Follows the latest local write of `store`. The caller requests the members' contexts.

    Args:
        reported_by: Returns the latest known causal context of a member.
    """

    def __init__(self, store: Store, reported_by: Callable[[str], CausalContext | None]) -> None:
        self._store = store
        self._reported_by = reported_by
        counter = store.context.last(store.replica)
        self.write = CausalContext([(store.replica, counter, counter)])
        self._awaited: dict[tuple[str, int], CausalContext] = {}
        """By name and epoch, what each member had when it first saw the write. The member has
        confirmed the write once these updates have arrived here.
        """

    def collect(self, members: Iterable[Claim]) -> bool:
        """Record which `members` have confirmed the write, and return whether all of them have."""
        is_confirmed = True
        for member in members:
            # A restarted member may have lost the write, so it has to confirm it again.
            process = member.name, member.epoch
            seen = self._reported_by(member.name)
            if seen is not None and process not in self._awaited and seen.covers(self.write):
                self._awaited[process] = seen
            if process in self._awaited and self._store.context.covers(self._awaited[process]):
                self._awaited[process] = CausalContext()
            else:
                is_confirmed = False
        return is_confirmed
