"""Flow control for pull and range sync responses.

The window is the maximum number of datagrams in a response. It grows after a response arrives
without loss, so a member that is far behind catches up in a few round trips, while a slow member is
not sent more than its socket can buffer.
"""

from __future__ import annotations

INITIAL_WINDOW_DATAGRAMS = 32
"""Window for the first response and after a loss. It fits a socket's default receive buffer."""

MAX_WINDOW_DATAGRAMS = 128
"""Window after a lossless response. It costs the sender milliseconds of work and, including the
kernel's overhead per datagram, fills a third of the receive buffer that a node requests.
"""


def next_window(*, lossless: bool) -> int:
    """Return the window for the next request, given whether the last response was `lossless`."""
    return MAX_WINDOW_DATAGRAMS if lossless else INITIAL_WINDOW_DATAGRAMS
