"""Tag sync: changes our own tags while we run, and fetches large tags of other members.

All tags that are set before the driver's next `wake` go out as one change, so the incarnation is
raised once.

Tags that are too large for a claim are requested from their member, which has them first. After
that the requests alternate between a random member and that one, which may be out of reach from
here. The hash in its record proves an answer, whichever member sent it. All members hear of new
tags at about the same time, so the first request waits for a random time that grows with the
cluster.
"""

from __future__ import annotations

from collections.abc import Mapping

from coterie.gossip.member import MAX_TAGS, MAX_TAGS_BYTES, State, TagPairs, tags_fit
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import MILLISECOND
from coterie.gossip.wire.messages import TagsOf, TagsWanted

SPREAD = MILLISECOND
"""The longest wait before the first request, for each member of the cluster. A member then sends 4
MB/s or so at most."""

AT_ONCE = 16
"""The most members whose tags are requested at one moment. The answers fit the default receive
buffer of a socket."""

TRIES = 4
"""The requests after which the pause between two doubles: perhaps no member has these tags..."""

DOUBLED = 6
"""... and the most times that it doubles: so at most a minute in a LAN."""


class TagSync:
    """Announces our own tags and fetches those of others."""

    def __init__(self, shared: Shared) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(TagSync)
        self._random = shared.random.stream("tag sync")
        self._outbox = shared.outbox
        self._wanted: TagPairs | None = None

    # Our own tags.

    @property
    def current(self) -> dict[str, str]:
        """Our tags as they were set last, even if they are not announced yet."""
        membership = self._membership
        return dict(membership.tags.of(membership.me) if self._wanted is None else self._wanted)

    def set(self, tags: Mapping[str, str], now: int) -> None:
        """Replace our tags; `ValueError` when they are too many, too large, or not text."""
        self._wanted = encoded(tags)
        self._timers.set("tags", now, self._declare)

    def _declare(self, _: int) -> None:
        me, wanted, self._wanted = self._membership.me, self._wanted, None
        changed = wanted is not None and wanted != self._membership.tags.of(me)
        if wanted is not None and changed and me.state is State.ALIVE:
            self._membership.retag(wanted)

    # The tags of others.

    def fetch(self, now: int) -> None:
        """Schedule a request for tags that are missing."""
        if self._membership.tags.lacking and "fetch tags" not in self._timers:
            spread = len(self._membership) * SPREAD
            self._timers.set("fetch tags", now + self._random.randrange(spread), self._ask)

    def _ask(self, now: int) -> None:
        lacking = self._membership.tags.lacking
        due = [name for name, lacked in lacking.items() if lacked.due <= now]
        # The longest overdue first, so that tags that no member has do not hold up the others.
        for name in sorted(due, key=lambda name: lacking[name].due)[:AT_ONCE]:
            lacked, member = lacking[name], self._membership.get(name)
            asked = (
                member if lacked.tries % 2 == 0 else self._random.choice(self._membership.others())
            )
            if asked is not None:
                self._outbox.send_message(asked, TagsWanted(name, lacked.hash))
            lacked.due = now + (self._timing.pull_timeout << min(lacked.tries // TRIES, DOUBLED))
            lacked.tries += 1
        if lacking:
            soonest = min(lacked.due for lacked in lacking.values())
            self._timers.set("fetch tags", max(soonest, now + self._timing.pull_delay), self._ask)

    def on_tags_wanted(self, question: TagsWanted, sender: str) -> None:
        """Send a member the tags that it requests, to the address in its own record: a replayed
        request must not aim our answer at a stranger.
        """
        asker = self._membership.get(sender)
        tags = self._membership.tags.held(question.name, question.hash)
        if asker is not None and tags:
            self._outbox.send_message(asker, TagsOf(question.name, tags))


def encoded(tags: Mapping[str, str]) -> TagPairs:
    """Tags as they are sent; `ValueError` when they are too many, too large, or not text."""
    pairs = tuple(sorted(tags.items()))
    if not tags_fit(pairs):  # may raise UnicodeEncodeError, which is a ValueError too
        raise ValueError(f"at most {MAX_TAGS} tags, of {MAX_TAGS_BYTES} bytes in all")
    return pairs
