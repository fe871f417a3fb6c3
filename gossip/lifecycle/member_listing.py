"""Decides when a starting member of a large cluster has received the whole member table.

A large table takes several responses, and no response says that it is the last. The obvious rule
waits for a round of requests that adds no member. But a lost response adds no member either, and in
a cluster that keeps growing, every round adds one. A starting member therefore waits for two such
rounds in a row, but only for a few rounds after the last round that added many older members. The
processes that started later do not count, because a mass start can add many of them in every round.
"""

from collections.abc import Sequence

from .admission_requests import MAX_REQUIRED_ADMISSIONS

MIN_LARGE_ADDITION = 32
"""A round that adds this many older members is taken for a part of the table."""

MAX_ROUNDS_AFTER_LARGE_ADDITION = 4

REQUIRED_QUIET_ROUNDS = 2


class MemberListing:
    """Follows the size of the member table from one round of requests to the next."""

    def __init__(self) -> None:
        self._size = 0
        self._older_count = 0
        self._max_older_epoch: int | None = None
        """Later epochs are those of new joins. None until the table is large, and then constant."""
        self._rounds_left = 0
        self._quiet_rounds = 0

    def on_round(self, epochs: Sequence[int], own_epoch: int) -> None:
        """Record the `epochs` of all claims in the table, including members that have left."""
        self._quiet_rounds = 0 if len(epochs) > self._size else self._quiet_rounds + 1
        self._size = len(epochs)
        # A member of a small cluster needs the admission of all members, which is a stronger test.
        if self._max_older_epoch is None and len(epochs) > MAX_REQUIRED_ADMISSIONS:
            # An epoch is a start time. If the local clock is behind, all members seem to be new.
            median = sorted(epochs)[len(epochs) // 2]
            self._max_older_epoch = max(own_epoch, median)
        limit = self._max_older_epoch
        older_count = sum(limit is None or epoch <= limit for epoch in epochs)
        if limit is not None and older_count - self._older_count >= MIN_LARGE_ADDITION:
            self._rounds_left = MAX_ROUNDS_AFTER_LARGE_ADDITION
        else:
            self._rounds_left -= 1
        self._older_count = older_count

    def wait_reason(self) -> str | None:
        """Return why this member may not know all members yet, or None."""
        if self._rounds_left > 0 and self._quiet_rounds < REQUIRED_QUIET_ROUNDS:
            return "it is still receiving the list of members"
        return None
