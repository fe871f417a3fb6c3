"""Sends a few updates to a member ahead of the other data that is queued for it.

A push skips a congested member, and a pull returns the newest updates last. Without this shortcut,
a starting member would receive a new write only at the end of its download.
"""

from itertools import islice

from coterie.crdt import CausalContext, Store
from coterie.crdt.core.context import Span
from coterie.gossip.member import Claim
from coterie.gossip.outbox import Outbox
from coterie.gossip.transport.send_queue import EXPRESS_CHANNEL
from coterie.gossip.wire.messages import Delta, DeltaEnd, encode

from .fragments import context_request
from .request_ids import NO_REQUEST_ID

MAX_RESENT_DOTS = 256
"""Maximum number of dots to resend, starting with the newest. The member pulls the rest."""


def resend_updates(store: Store, outbox: Outbox, member: Claim, dots: CausalContext) -> None:
    """Queue the keys that `dots` changed for `member`, followed by a request for its context."""
    newest_first = (
        (replica, counter)
        for replica, low, high in reversed(list(dots.spans()))
        for counter in range(high, low - 1, -1)
    )
    keys: dict[bytes, tuple[Span, ...]] = {}
    for replica, counter in reversed(list(islice(newest_first, MAX_RESENT_DOTS))):
        if (key := store.log.get(replica, {}).get(counter)) is not None:
            keys[key] = (*keys.get(key, ()), (replica, counter, counter))
    # Every fragment repeats the causal context, which may itself be larger than a datagram.
    size = max(outbox.max_fragment_bytes, 2 * len(store.summary()))
    fragments = store.encode_messages(keys, size, is_recent=True)
    frames = [encode(Delta(NO_REQUEST_ID, DeltaEnd.DONE, fragment)) for _, fragment in fragments]
    frames.append(encode(context_request(store)))
    outbox.transport.transfer(member, frames, channel=EXPRESS_CHANNEL)
