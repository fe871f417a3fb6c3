"""Recognizes a process that has renamed itself to resolve a name conflict.

A rename has no message of its own. The process announces its unchanged identity key under the new
name, with the next epoch. A restart under another name has the same key too, but a distant epoch.
"""

from collections.abc import Mapping

from coterie.gossip.member import Claim

MAX_RENAME_EPOCH_GAP = 1000
"""Maximum difference between the epochs of a process before and after a rename. A rename increments
the epoch by 1. Epochs are nanosecond timestamps, so two separate processes with the same key are
always further apart.
"""


class Renames:
    """An index of the member `table` by identity key."""

    def __init__(self, table: Mapping[str, Claim]) -> None:
        self._table = table
        self.name_by_key: dict[bytes, str] = {}
        """The most recent name of each identity key. The table lists that name with that key."""

    def on_stored(self, claim: Claim, replaced: Claim | None) -> None:
        """Index `claim`, which the table now lists in place of `replaced`."""
        if replaced is None or replaced.key != claim.key:
            self.on_removed(replaced)
            self.name_by_key[claim.key] = claim.name

    def on_removed(self, claim: Claim | None) -> None:
        """Forget the key of `claim`, unless the key has a more recent name."""
        if claim is not None and self.name_by_key.get(claim.key) == claim.name:
            del self.name_by_key[claim.key]

    def former_claim(self, claim: Claim) -> Claim | None:
        """Return the listed claim that the process in `claim` made before a rename, if any."""
        listed = self._table.get(self.name_by_key.get(claim.key, ""))
        return listed if listed is not None and _is_renamed(listed, claim) else None

    def has_new_name(self, claim: Claim) -> bool:
        """Return whether the process in `claim` is already known under a newer name."""
        listed = self._table.get(self.name_by_key.get(claim.key, ""))
        return listed is not None and _is_renamed(claim, listed)

    def check(self) -> None:
        for key, name in self.name_by_key.items():
            assert self._table[name].key == key, f"{name} is indexed under the wrong key"


def _is_renamed(previous: Claim, claim: Claim) -> bool:
    """Return whether `claim` describes the same process as `previous`, after a rename."""
    has_same_key = previous.key == claim.key and previous.name != claim.name
    return has_same_key and 0 < claim.epoch - previous.epoch < MAX_RENAME_EPOCH_GAP
