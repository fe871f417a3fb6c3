"""Rate limits on expensive requests from other members, and on this member's refutations."""

from collections import OrderedDict

from coterie.gossip.timing import SECOND

REQUEST_BURST = 64
"""Maximum burst of expensive requests per sender. A correct member never reaches it."""

REQUESTS_PER_SECOND = 16
"""Maximum sustained rate of expensive requests per sender."""

MAX_RATE_LIMITED_SENDERS = 8192
"""Maximum number of tracked senders. The least recently seen sender is evicted."""

REFUTATION_BURST = 8
"""Maximum burst of refutations. The sustained rate is two per probe interval, far more than a slow
member needs.
"""


class RateLimiter:
    """A token bucket for each sender."""

    def __init__(self) -> None:
        self._tokens: OrderedDict[str, tuple[float, int]] = OrderedDict()

    def allow(self, sender: str, now: int) -> bool:
        """Consume a token for `sender`, and return whether a token was available."""
        tokens, refilled_at = self._tokens.pop(sender, (float(REQUEST_BURST), now))
        tokens = min(REQUEST_BURST, tokens + (now - refilled_at) * REQUESTS_PER_SECOND / SECOND)
        is_allowed = tokens >= 1
        self._tokens[sender] = (tokens - 1 if is_allowed else tokens, now)
        if len(self._tokens) > MAX_RATE_LIMITED_SENDERS:
            self._tokens.popitem(last=False)
        return is_allowed


class RefutationLimit:
    """Limits how often this member refutes."""

    def __init__(self, probe_interval: int) -> None:
        self._interval = probe_interval // 2
        self._next_at: int | None = None

    def due(self, now: int) -> int:
        """Return the earliest time for the next refutation. If that is `now`, count it."""
        earliest = now - (REFUTATION_BURST - 1) * self._interval
        at = earliest if self._next_at is None else max(self._next_at, earliest)
        if at > now:
            return at
        self._next_at = at + self._interval
        return now
