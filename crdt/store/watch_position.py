"""Keeps the position of a watch short, although its causal context has many gaps.

The agent sends a position with each event, and the client returns it in an HTTP header. With the
ten thousand gaps that a killed writer can leave, the agent would reject that header as too large.

A short position has the context with its gaps filled, and the fingerprint of the real context. The
store that resumes the watch assumes its own gaps, and checks the result against the fingerprint.
The fingerprint has the form of a dot that no store has. If the check fails, the store therefore
lacks a dot, and the watch starts with a snapshot.
"""

from coterie.crdt.core.context import CausalContext, Dot

MAX_POSITION_GAPS = 256
"""A position lists up to this many gaps, which take about 2 KiB. Proxies often accept 8 KiB."""


def shorten_position(seen: CausalContext) -> CausalContext:
    """Return the context to encode in the position of a watch that has delivered `seen`."""
    if seen.gap_count <= MAX_POSITION_GAPS:
        return seen
    short = seen.before_gaps()
    for replica in seen._early:
        short.add_span(replica, 1, seen.last(replica))
    short.add(_fingerprint_dot(seen))
    return short


def expand_position(position: CausalContext, context: CausalContext) -> CausalContext:
    """Undo `shorten_position` if the store's `context` has the same gaps. Else change nothing."""
    seen = position.common(context)
    return seen if _fingerprint_dot(seen) in position else position


def _fingerprint_dot(seen: CausalContext) -> Dot:
    return f"\0gaps {seen.fingerprint().hex()}", 1
