"""Finds the claims of the member table by an ID other than the name, without a scan."""

from collections.abc import Callable

from coterie.gossip.member import Claim

from .membership import Membership


class ClaimIndex:
    """The listed claims by ID. A renamed member is listed under several names for a while.

    Args:
        id_of: Returns the ID of a claim.
        on_changed: Called with the ID of each claim that enters or leaves the table. The table is
            still being updated, so the callback must only take a note.
    """

    def __init__(
        self,
        membership: Membership,
        id_of: Callable[[Claim], str],
        on_changed: Callable[[str], None],
    ) -> None:
        self._id_of = id_of
        self._on_changed = on_changed
        self.by_id: dict[str, dict[str, Claim]] = {}
        """The claims of each ID by name."""
        for claim in membership.claims():
            self._on_replaced(None, claim)
        membership.claim_listeners.append(self._on_replaced)

    def claims_of(self, claim_id: str) -> list[Claim]:
        return list(self.by_id.get(claim_id, {}).values())

    def _on_replaced(self, old: Claim | None, new: Claim | None) -> None:
        # Add the new claim first, so that an interrupt cannot make a member vanish.
        new_id = None
        if new is not None:
            new_id = self._id_of(new)
            self.by_id.setdefault(new_id, {})[new.name] = new
            self._on_changed(new_id)
        if old is not None and (old_id := self._id_of(old)) != new_id:
            claims = self.by_id.get(old_id, {})
            claims.pop(old.name, None)
            if not claims:
                self.by_id.pop(old_id, None)
            self._on_changed(old_id)
