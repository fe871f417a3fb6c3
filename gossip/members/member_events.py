"""Maps changes in the member table to the events that applications receive.

A restarted member has a new epoch, and therefore joins again. A claim contains small tags, but only
a hash of large tags, which are fetched later.
"""

from coterie.gossip.effects import (
    MemberEvent,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberRecovered,
    MemberSuspected,
    MemberUpdated,
)
from coterie.gossip.member import Claim, State, second_address


def event_type_for(previous: Claim | None, claim: Claim) -> type[MemberEvent] | None:
    """Return the type of event to emit when `claim` replaces `previous`, or None for no event."""
    previous_state = previous.state if previous and previous.epoch == claim.epoch else None
    if claim.state.running and previous_state in (None, State.LEFT):
        # A new member joins even if the first claim about it is a suspicion.
        return MemberJoined
    if previous is None:
        # The member failed or left before it was first seen.
        return None
    if claim.state is State.ALIVE:
        if previous_state is not State.ALIVE:
            return MemberRecovered
        has_changed = previous.address != claim.address or _has_new_inline_tags(previous, claim)
        has_changed |= second_address(previous.extensions) != second_address(claim.extensions)
        has_changed |= previous.is_observer != claim.is_observer
        has_changed |= previous.is_storage_only != claim.is_storage_only
        return MemberUpdated if has_changed else None
    if previous_state is claim.state:
        # Only the incarnation changed.
        return None
    if claim.state is State.SUSPECT:
        # This includes a failed member that refuted and is suspected again.
        return MemberSuspected
    if previous.state is State.LEFT:
        return None
    return MemberFailed if claim.state is State.FAILED else MemberLeft


def _has_new_inline_tags(previous: Claim, claim: Claim) -> bool:
    """Return whether `claim` changes the inline tags. Large tags emit an event once fetched."""
    before = (previous.tags, previous.tags_hash)
    after = (claim.tags, claim.tags_hash)
    return before != after and not claim.tags_hash
