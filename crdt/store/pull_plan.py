"""Plans the response to a pull, so that each key is sent once however often it was overwritten.

The keys of a batch must be sent together, and the log can be truncated while a plan is in use.
"""

from collections.abc import Callable, Mapping
from itertools import chain, islice

from coterie.crdt.core.context import CausalContext, Dot, Span
from coterie.crdt.core.fragment import append_span

DotsByKey = dict[bytes, tuple[Span, ...]]

SCAN_SLICE_DOTS = 8192
"""Number of log entries that `PullPlan.advance` scans per call. Takes a few milliseconds."""


class PullPlan:
    """The logged updates that a peer is missing, grouped by key.

    The plan has the keys that the peer was missing at the start. Later updates add dots to these
    keys but no further keys, so that a busy writer does not occupy the peer forever.

    A caller uses a plan in this order:

    1. Call `advance` until it returns False. This fills `unsent`.
    2. Call `skip` with the keys of each earlier response that is still on its way.
    3. Until `unsent` is empty, call `update`, then `next_keys`, and then `mark_sent` with the keys
       that were sent. Discard the plan if `next_keys` leaves it stale.
    4. If the plan is not exhaustive, the peer must pull again for the remaining dots.

    Args:
        log: The key of each update, by replica and counter.
        missing_batches: Returns the batches that changed a key and that a context lacks.
        context: The local causal context.
        peer_context: The causal context of the peer.
        max_dots: The maximum number of dots to scan, except to complete a batch.
    """

    def __init__(
        self,
        log: Mapping[str, Mapping[int, bytes]],
        missing_batches: Callable[[bytes, CausalContext], list[Span]],
        context: CausalContext,
        peer_context: CausalContext,
        max_dots: int,
    ) -> None:
        self._log = log
        self._missing_batches = missing_batches
        self._remaining_dots = max_dots
        self._scanned = peer_context.copy()
        """The dots that need no scan: the peer has them, or the next two tables list them."""
        self._first_dots: dict[bytes, Dot] = {}
        """The first scanned dot of each key. Most keys of an import have no other."""
        self._other_dots: dict[bytes, list[Dot]] = {}
        self._unscanned = list(context.beyond(peer_context))[::-1]
        """The initially missing dots that `advance` has yet to scan, last first."""
        self._delivered_batches = peer_context.copy()
        """The batches that need not be sent again: the peer has them, or they are on their way."""
        self.is_exhaustive = True
        """Whether each key has all of its missing dots, as of the latest call of `update`."""
        self.is_stale = False
        """Whether the log lacks dots that the plan needs. The peer must then pull again."""
        self.unsent: dict[bytes, None] = {}
        """The keys that remain to be sent, in the order of the log."""

    def advance(self) -> bool:
        """Scan a slice of the dots that were missing at the start. Return whether more remain."""
        budget = min(SCAN_SLICE_DOTS, self._remaining_dots)
        while self._unscanned and budget:
            replica, low, high = self._unscanned.pop()
            count = min(high - low + 1, budget)
            self.unsent.update(self._scan(replica, low, low + count - 1))
            budget -= count
            self._remaining_dots -= count
            if low + count <= high:
                self._unscanned.append((replica, low + count, high))
        if self._unscanned and not self._remaining_dots:
            self.is_exhaustive = False
            self._unscanned = []
        return bool(self._unscanned)

    def update(self, context: CausalContext) -> None:
        """Scan the dots that have entered the local `context` since the previous call."""
        for replica, low, high in list(context.beyond(self._scanned)):
            last = min(high, low + self._remaining_dots - 1)
            if last >= low:
                self._scan(replica, low, last)
                self._remaining_dots -= last - low + 1
            if last < high:
                self.is_exhaustive = False
                return

    def _scan(self, replica: str, low: int, high: int) -> dict[bytes, None]:
        """Add the dots from `low` to `high` to their keys, and return the keys that had none."""
        log = self._log.get(replica, {})
        first_dots = self._first_dots
        new_keys: dict[bytes, None] = {}
        for counter in range(low, high + 1):
            key = log.get(counter)
            if key is None:
                self.is_stale = True
            elif key in first_dots:
                self._other_dots.setdefault(key, []).append((replica, counter))
            else:
                first_dots[key] = replica, counter
                new_keys[key] = None
        self._scanned.add_span(replica, low, high)
        return new_keys

    def next_keys(self, max_keys: int) -> DotsByKey:
        """Return `max_keys` unsent keys, and the other keys of their batches, with their dots."""
        keys = dict.fromkeys(islice(self.unsent, max_keys))
        self._complete_batches(keys)
        dots_by_key = {key: self._dots_of(key) for key in keys}
        for replica, low, _ in chain.from_iterable(dots_by_key.values()):
            # The batches of a truncated dot are no longer known.
            if low not in self._log.get(replica, ()):
                self.is_stale = True
        return dots_by_key

    def _complete_batches(self, keys: dict[bytes, None]) -> None:
        """Extend `keys` transitively with every batch that changed them and that the peer needs."""
        added: set[Span] = set()
        pending = list(keys)
        while pending:
            for batch in self._missing_batches(pending.pop(), self._delivered_batches):
                if batch in added:
                    continue
                added.add(batch)
                if not self._scanned.holds(*batch):
                    for span in list(CausalContext([batch]).beyond(self._scanned)):
                        self._scan(*span)
                replica, first, last = batch
                for key in map(self._log[replica].get, range(first, last + 1)):
                    if key is not None and key not in keys:
                        keys[key] = None
                        pending.append(key)

    def _dots_of(self, key: bytes) -> tuple[Span, ...]:
        if key not in self._first_dots:
            return ()
        spans: list[Span] = []
        for replica, counter in sorted([self._first_dots[key], *self._other_dots.get(key, ())]):
            if spans:
                append_span(spans, (replica, counter, counter))
            else:
                spans.append((replica, counter, counter))
        return tuple(spans)

    def mark_sent(self, keys: DotsByKey) -> None:
        """Record that `keys` are on their way to the peer, each with the given dots."""
        for key, spans in keys.items():
            self.unsent.pop(key, None)
            if self._missing_batches(key, self._delivered_batches):
                for span in spans:
                    self._delivered_batches.add_span(*span)

    def skip(self, in_flight: DotsByKey) -> None:
        """Leave out the keys that an earlier response is delivering with all their missing dots."""
        self.mark_sent(
            {
                key: spans
                for key, spans in in_flight.items()
                if key in self.unsent
                and CausalContext(spans).covers(CausalContext(self._dots_of(key)))
            }
        )
