"""How many datagrams an answer may have: more after one that arrived whole.

So a member that lacks much gets it in few round trips, and a slow one is not sent more than its
socket holds.
"""

from __future__ import annotations

WINDOW = 32
"""The most datagrams in a first answer, and after a loss, to fit the default receive buffer of a
socket."""

WINDOW_MAX = 128
"""The most datagrams in any other answer: milliseconds of work for its sender. With what the kernel
adds to each, they take a third of the receive buffer that a node asks for."""


def next_window(*, whole: bool) -> int:
    """The window after an answer that had more to follow; `whole` when nothing of it was lost."""
    return WINDOW_MAX if whole else WINDOW
