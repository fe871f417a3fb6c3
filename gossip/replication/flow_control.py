"""The `window` field of pull and range sync requests.

A member with the congestion-controlled transport (`gossip/transport`) requests a *stream*. The
server then sends everything that is missing, and encodes each slice when the transport has sent the
previous slice.

Release 0.3.0 has no congestion control, so the requester limits each response to a fixed number of
datagrams, and sends a new request for the rest.
"""

from __future__ import annotations

from coterie.gossip.member import Claim
from coterie.gossip.transport.transport import has_transport

INITIAL_WINDOW_DATAGRAMS = 32
"""Window for the first response and after a loss. It fits a socket's default receive buffer."""

MAX_WINDOW_DATAGRAMS = 128
"""Window after a lossless response, and the size of a slice of a stream. Encoding this many
datagrams takes a few milliseconds.
"""

STREAM_WINDOW = 256
"""The window that requests a stream."""

STREAM_FRAGMENT_DATAGRAMS = 16
"""Size of the fragments in a stream. Every fragment repeats the causal context and is merged
separately, so large fragments save bandwidth and CPU time.
"""

MAX_FRAMES_BEFORE_RESPONSE = 4
"""Number of other frames from a server that may arrive before a request counts as lost."""


def next_window(server: Claim, *, lossless: bool) -> int:
    """Return the window for a request to `server`, given whether its last response was complete."""
    if has_transport(server):
        return STREAM_WINDOW
    return MAX_WINDOW_DATAGRAMS if lossless else INITIAL_WINDOW_DATAGRAMS


def wants_stream(client: Claim, window: int) -> bool:
    """Return whether a request with `window` from `client` is answered with a stream."""
    return window == STREAM_WINDOW and has_transport(client)
