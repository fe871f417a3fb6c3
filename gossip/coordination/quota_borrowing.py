"""Shares: exact limits, which no partition and no crash makes members exceed.

The `quotas` divide the rate of a window among the members. Each uses its share by itself.
When that is used up, it asks others for theirs. The giver subtracts what it gives before it
answers, so a lost answer loses a part of the rate, and never doubles it. Questions have numbers.
The giver answers a repeated one as before, and the asker takes each answer once.

A hit is refused when no member that answers has anything left. The next ones in the same window are
refused without a question, for a time that doubles: shares come back only when members do.

What is used in a window is kept until the window is over, and such a window is never used again, so
a clock that goes back does no harm.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from itertools import islice

from coterie.crdt import Store
from coterie.gossip.member import Claim
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import MILLISECOND, SECOND
from coterie.gossip.wire.messages import ShareOf, ShareWanted

from .quota_grants import APART, LATE, Quotas

KEYS_MAX = 2**16
"""The most keys and windows of which a member knows what it has used: 15 MB. Beyond that it admits
nothing for further keys."""

QUESTIONS_MAX = 1024
"""The most keys about which others are asked at a time; beyond that, hits are refused."""

ANSWERS_KEPT = 4096
"""The most answers that are kept for a repeated question."""

AGAIN = 100 * MILLISECOND
"""The time after which a question is repeated."""

TRIES = 20
"""How often, at most: a member that does not answer has failed by then."""

EMPTY = 50 * MILLISECOND
"""The time for which hits are refused without a question when nobody had anything left."""

EMPTY_MAX = SECOND
"""The longest such time; it doubles."""


class Hit:
    """A use that waits for others."""

    __slots__ = ("admitted", "n", "notify")

    def __init__(self, n: int, notify: Callable[[], None]) -> None:
        self.n = n
        self.notify = notify
        """Called when it is decided."""
        self.admitted: bool | None = None
        """None until it is decided."""

    def decide(self, *, admitted: bool) -> None:
        """This is the answer."""
        self.admitted = admitted
        self.notify()


class Share:
    """What this member has of one key in one window."""

    __slots__ = ("empty", "key", "length", "pause", "question", "used", "window")

    def __init__(self, key: bytes, window: int, length: int) -> None:
        self.key = key
        self.window = window
        self.length = length
        self.used = 0
        """What it has used and given away, less what it was given."""
        self.question: ShareQuestion | None = None
        """A question for more, for which hits wait."""
        self.empty = 0, 0
        """The time in which nobody is asked again, by the wall clock."""
        self.pause = EMPTY


class ShareQuestion:
    """A question for more of one key, and the hits that wait for its answers."""

    __slots__ = ("asked", "hits", "more", "rest", "share", "tries", "wanted")

    def __init__(self, share: Share, wanted: ShareWanted, members: list[str]) -> None:
        self.share = share
        self.wanted = wanted
        self.rest = members
        """The members that are still to be asked."""
        self.asked: dict[str, None] = {}
        """Those that have not answered yet."""
        self.hits: list[Hit] = []
        self.more = False
        """Whether one of them may have more."""
        self.tries = 0


class Shares:
    """The exact limits of one member."""

    def __init__(self, shared: Shared, store: Store, quotas: Quotas) -> None:
        self._shared = shared
        self._membership = shared.membership
        self._timers = shared.timers.scope(Shares)
        self._outbox = shared.outbox
        self._wall = store.clock.wall
        self._quotas = quotas
        self._shares: dict[tuple[bytes, int], Share] = {}
        self._over = 0
        """When the last window ended of which it was forgotten what was used."""
        self._questions: dict[int, ShareQuestion] = {}
        """By number, until all that were asked have answered."""
        self._number = 0
        self._answers: OrderedDict[tuple[bytes, int], int] = OrderedDict()
        """What was given, by the process that asked and the number of its question."""

    # For users.

    def take(self, key: bytes, length: int, rate: int, n: int) -> bool | None:
        """Use this member's own share. False when the limit is reached, as far as it knows, or this
        member is not ready; None when others have to be asked.
        """
        if not self._shared.readiness.ready:
            return False
        wall = self._wall()
        share = self._share(key, wall // length, length)
        if share is None or n > rate:
            return False
        if share.question is not None or not self._quotas.is_settled((length, share.window)):
            return None
        if n <= self._left(share, rate):
            share.used += n
            return True
        return False if share.empty[0] <= wall < share.empty[1] else None

    def left(self, key: bytes, length: int, rate: int) -> int:
        """What is left of this member's own share."""
        window = self._wall() // length
        share = self._shares.get((key, window)) or Share(key, window, length)
        quotas = self._quotas.hoped_for((length, window))
        return max(0, self._left(share, rate, quotas))

    def hit(
        self, key: bytes, length: int, rate: int, n: int, now: int, notify: Callable[[], None]
    ) -> Hit:
        """Use this member's share, and those of others when that is used up."""
        hit = Hit(n, notify)
        self._enter(hit, key, length, rate, now)
        return hit

    def give_up(self, hit: Hit) -> None:
        """Nobody waits for this one any more: it is not admitted."""
        if hit.admitted is None:
            hit.admitted = False

    def _enter(self, hit: Hit, key: bytes, length: int, rate: int, now: int) -> None:
        """Decide a hit, or let it wait for others."""
        taken = self.take(key, length, rate, hit.n)
        share = self._shares.get((key, self._wall() // length))
        if taken is None and share is not None:
            window = length, share.window
            if not self._quotas.is_settled(window):
                then = partial(self._enter, hit, key, length, rate)
                self._quotas.settle(window, now, then)
                return
            if share.question is None and len(self._questions) < QUESTIONS_MAX:
                self._ask(share, rate, hit.n, now)
            if share.question is not None:
                share.question.hits.append(hit)
                return
        hit.decide(admitted=taken is True)

    # Shares.

    def _share(self, key: bytes, window: int, length: int) -> Share | None:
        """The share of a key in a window; None when that is over, or there is no room."""
        share = self._shares.get((key, window))
        if share is None:
            now = self._wall()
            for old in list(islice(self._shares, 2)):
                known = self._shares.pop(old)
                end = (known.window + 1) * known.length
                if now < end + LATE:
                    self._shares[old] = known
                else:
                    self._over = max(self._over, end)
            if (window + 1) * length <= self._over or len(self._shares) >= KEYS_MAX:
                return None
            share = self._shares[key, window] = Share(key, window, length)
        return share

    def _left(self, share: Share, rate: int, quotas: list[int] | None = None) -> int:
        """What is left of a share."""
        members = len(self._quotas.names)
        if quotas is None:
            quotas = self._quotas.held((share.length, share.window))
        # What cannot be divided is for the first quotas, which are others for each key and window.
        first = share.key[0] + share.window
        parts = [(rate + (quota + first) % members) // members for quota in quotas]
        return sum(parts) - share.used

    # Questions to others.

    def _ask(self, share: Share, rate: int, n: int, now: int) -> None:
        """Begin to ask others, if there are any."""
        names, first = self._quotas.names, share.key[0] + share.window
        others = [claim.name for claim in self._membership.others()]
        if not others:
            return
        # First the one that probably has something, then all others at once.
        likely = {name: (quota + first) % len(names) for quota, name in enumerate(names)}
        others.sort(key=lambda name: -likely.get(name, -1))
        self._number += 1
        number, replica, lacking = self._number, self._quotas.replica, n - self._left(share, rate)
        wanted = ShareWanted(
            replica, number, share.key, share.length, share.window, rate, max(1, min(n, lacking))
        )
        share.question = self._questions[number] = ShareQuestion(share, wanted, others)
        self._send(share.question, others[:1], now)

    def _send(self, question: ShareQuestion, names: list[str], now: int) -> None:
        question.rest = [name for name in question.rest if name not in names]
        for name in names:
            known = self._membership.get(name)
            if known is not None and known.state.running:
                question.asked[name] = None
                self._outbox.send_message(known, question.wanted)
        if "shares" not in self._timers:
            self._timers.set("shares", now + AGAIN, self._look)

    def _look(self, now: int) -> None:
        """Repeat the questions that have no answer, and stop waiting for members that are gone."""
        for question in list(self._questions.values()):
            question.tries += 1
            asked, question.asked = list(question.asked), {}
            if question.tries < TRIES:
                self._send(question, asked, now)
            self._settle(question, now)
        if self._questions:
            self._timers.set("shares", now + AGAIN, self._look)

    def _settle(self, question: ShareQuestion, now: int) -> None:
        """Admit the hits that there is enough for; ask on, or refuse the others."""
        share, wanted = question.share, question.wanted
        wall = self._wall()
        waiting = [hit for hit in question.hits if hit.admitted is None]
        moved = waiting if wall // share.length != share.window else []  # another window has begun
        question.hits = [] if moved else waiting
        while question.hits and question.hits[0].n <= self._left(share, wanted.rate):
            share.used += question.hits[0].n
            question.hits.pop(0).decide(admitted=True)
        if question.hits and question.rest:
            self._send(question, question.rest, now)
        if share.question is question and not (question.hits and question.asked):
            share.question = None
        if not question.asked:
            del self._questions[question.wanted.number]
            if question.hits and question.more:
                self._ask(share, wanted.rate, question.hits[0].n, now)
            if share.question is not None:
                share.question.hits += question.hits
            elif question.hits:
                share.empty = wall, wall + share.pause
                share.pause = min(2 * share.pause, EMPTY_MAX)
                for hit in question.hits:
                    hit.decide(admitted=False)
        for hit in moved:
            self._enter(hit, share.key, share.length, wanted.rate, now)

    def on_share(self, message: ShareOf, sender: Claim, now: int) -> None:
        """Another member answers."""
        question = self._questions.get(message.number)
        if question is None or message.replica != self._quotas.replica:
            return
        if sender.name in question.asked:
            del question.asked[sender.name]
            question.share.used -= message.n
            question.more |= message.n >= question.wanted.n
            self._settle(question, now)

    def on_wanted(self, message: ShareWanted, sender: Claim, now: int) -> None:
        """Another member asks for a part of our share, of which we may know nothing yet."""
        window = message.length, message.window
        if self._quotas.names and not self._quotas.is_settled(window):
            self._quotas.settle(window, now, partial(self.on_wanted, message, sender))
            return
        asked = message.replica, message.number
        if asked not in self._answers:
            self._answers[asked] = self._give(message)
            if len(self._answers) > ANSWERS_KEPT:
                self._answers.popitem(last=False)
        answer = ShareOf(message.replica, message.number, self._answers[asked])
        self._outbox.send_message(sender, answer)

    def _give(self, message: ShareWanted) -> int:
        """Give a part of our share away."""
        begin = message.window * message.length
        if not begin - APART <= self._wall() < begin + message.length + APART:
            return 0  # one of the two clocks is wrong, so the hits would fall into another window
        share = self._share(message.key, message.window, message.length)
        if share is None or not self._quotas.names:
            return 0
        if share.question is not None and self._quotas.replica < message.replica:
            return 0  # both lack something: one of the two gets all that there is
        left = max(0, self._left(share, message.rate))
        given = min(left, max(message.n, left // len(self._quotas.names)))
        share.used += given
        return given
