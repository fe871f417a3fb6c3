"""Publishes changes to the local tags, and fetches the large tags of peers.

All tag changes before the driver's next `wake` are coalesced, so the incarnation increases only
once.

Tags that do not fit in a claim are first requested from their owner, the only member sure to have
them. Retries alternate between a random member and the owner, in case the owner is unreachable. The
hash in the owner's claim authenticates the response, regardless of the sender. All members learn
about new tags at about the same time, so the first request is delayed by a random jitter that grows
with the cluster size.
"""

from collections.abc import Mapping

from coterie.gossip.member import MAX_TAGS, MAX_TAGS_BYTES, State, TagPairs, tags_fit
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import MILLISECOND
from coterie.gossip.wire.messages import TagsRequest, TagsResponse

JITTER_PER_MEMBER_NS = MILLISECOND
"""Maximum delay of the first request, per cluster member. This limits the owner's outgoing traffic
to about 4 MB/s.
"""

MAX_BATCH_REQUESTS = 16
"""Maximum number of requests sent together. The responses fit in a default receive buffer."""

ATTEMPTS_PER_BACKOFF_STEP = 4
"""Number of attempts after which the retry interval doubles, since no member may have the tags."""

MAX_BACKOFF_STEPS = 6
"""Maximum number of doublings, which keeps the retry interval below a minute with LAN timing."""


class TagSync:
    """Announces the local tags and fetches missing remote tags."""

    def __init__(self, shared: PeerContext) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(TagSync)
        self._random = shared.random.stream("tag sync")
        self._outbox = shared.outbox
        self._pending_tags: TagPairs | None = None

    # Local tags.

    @property
    def current(self) -> dict[str, str]:
        """The most recently set local tags, including changes that are not announced yet."""
        if self._pending_tags is not None:
            return dict(self._pending_tags)
        return dict(self._membership.tags.tags_of(self._membership.me))

    def set(self, tags: Mapping[str, str], now: int) -> None:
        """Replace the local tags. Raise `ValueError` if `encode_tags` rejects them."""
        self._pending_tags = encode_tags(tags)
        self._timers.set("announce", now, self._announce)

    def _announce(self, _: int) -> None:
        me = self._membership.me
        pending = self._pending_tags
        self._pending_tags = None
        announced = self._membership.tags.tags_of(me)
        if pending is not None and pending != announced and me.state is State.ALIVE:
            self._membership.retag(pending)

    # Remote tags.

    def fetch(self, now: int) -> None:
        """Schedule requests for any missing tags."""
        if self._membership.tags.missing and "fetch" not in self._timers:
            max_jitter = len(self._membership) * JITTER_PER_MEMBER_NS
            self._timers.set("fetch", now + self._random.randrange(max_jitter), self._send_requests)

    def _send_requests(self, now: int) -> None:
        missing = self._membership.tags.missing
        due = [name for name, entry in missing.items() if entry.due <= now]
        # Start with the most overdue requests, so that unobtainable tags cannot starve the rest.
        for name in sorted(due, key=lambda name: missing[name].due)[:MAX_BATCH_REQUESTS]:
            entry = missing[name]
            target = self._membership.get(name)
            if entry.attempts % 2:
                target = self._random.choice(self._membership.others())
            if target is not None:
                self._outbox.send_message(target, TagsRequest(name, entry.hash))
            timeout = max(self._timing.pull_timeout, self._membership.rtt.timeout(name))
            steps = min(entry.attempts // ATTEMPTS_PER_BACKOFF_STEP, MAX_BACKOFF_STEPS)
            entry.due = now + (timeout << steps)
            entry.attempts += 1
        if missing:
            soonest = min(entry.due for entry in missing.values())
            self._timers.set(
                "fetch", max(soonest, now + self._timing.pull_delay), self._send_requests
            )

    def on_tags_request(self, request: TagsRequest, sender: str) -> None:
        """Send the requested tags to the advertised address of `sender`.

        The source address is ignored, so that a replayed request cannot reflect traffic at a third
        party.
        """
        requester = self._membership.get(sender)
        tags = self._membership.tags.lookup(request.name, request.hash)
        if requester is not None and tags:
            self._outbox.send_message(requester, TagsResponse(request.name, tags))


def encode_tags(tags: Mapping[str, str]) -> TagPairs:
    """Return `tags` as sorted key-value pairs.

    Raises:
        ValueError: The tags exceed the count or size limit, or cannot be encoded as UTF-8.
    """
    pairs = tuple(sorted(tags.items()))
    # This may raise UnicodeEncodeError, which is a subclass of ValueError.
    if not tags_fit(pairs):
        raise ValueError(
            f"tags must not exceed {MAX_TAGS} entries or {MAX_TAGS_BYTES} bytes in total"
        )
    return pairs
