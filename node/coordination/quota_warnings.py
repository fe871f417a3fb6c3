"""Logs why an exact limiter has no quota, because `hit` returns the same False as at the limit."""

import logging
from datetime import UTC, datetime

from coterie.gossip import Peer
from coterie.gossip.diagnostics.operator_warnings import MAX_WARNINGS, REPEAT_INTERVAL_NS
from coterie.node.configuration.durations import NS
from coterie.node.errors import UNEXPECTED_NAME_REMEDY, NodeError
from coterie.node.logs.events import log_event

log = logging.getLogger("coterie")


class QuotaWarnings:
    """Warns once per limiter and reason in each `REPEAT_INTERVAL_NS`."""

    def __init__(self) -> None:
        self._logged: set[tuple[str, int, str]] = set()
        self._repeat_at = 0

    def on_rejected(self, peer: Peer, limiter: str, window_ns: int, now: int) -> None:
        """Log a warning if this member has no quota at all in the current window."""
        quotas = peer.components.quotas
        index = peer.store.clock.wall() // window_ns
        name_reason = unexpected_name_reason(peer)
        if not name_reason and not quotas.is_refused((window_ns, index)):
            return
        if now >= self._repeat_at:
            self._logged.clear()
            self._repeat_at = now + REPEAT_INTERVAL_NS
        reason = name_reason or _reason(peer, index * window_ns)
        key = (limiter, window_ns, reason)
        if key in self._logged or len(self._logged) >= MAX_WARNINGS:
            return
        self._logged.add(key)
        last_index = max(index, quotas.embargo_end() // window_ns)
        until = datetime.fromtimestamp((last_index + 1) * window_ns / NS, UTC).isoformat()
        if name_reason:
            outlook = f"and in every later window; try: {UNEXPECTED_NAME_REMEDY}"
        else:
            outlook = (
                "or longer if a majority of `expected` is not running three seconds before that"
            )
        log.warning(
            "the exact limiter %r has no quota at this member, and rejects every hit for which it"
            " cannot borrow quota: %s; this applies until %s, %s",
            limiter,
            reason,
            until,
            outlook,
            extra=log_event("limiter.no_quota", limiter=limiter, reason=reason, until=until),
        )


def require_possible_quota(peer: Peer, limiter: str) -> None:
    """Raise `NodeError` if this member has no vote, and no majority can give quota to a lender."""
    names = peer.components.quotas.names
    running = sum(other.name in names for other in peer.components.membership.full_others())
    if peer.has_caught_up and 2 * running <= len(names) and (why := unexpected_name_reason(peer)):
        raise NodeError(
            f"the exact limiter {limiter!r} cannot get any quota",
            why=f"{why}, and only {running} of the {len(names)} expected members are running",
            remedy=UNEXPECTED_NAME_REMEDY,
        )


def unexpected_name_reason(peer: Peer) -> str:
    """Return an explanation if `expected` lists names but not this full member's, or else ""."""
    names = peer.components.quotas.names
    if not names or peer.name in names or peer.components.membership.me.is_observer:
        return ""
    return f"this member's name {peer.name!r} is not in `expected`, so it has no vote"


def _reason(peer: Peer, window_begin: int) -> str:
    if not peer.components.quotas.is_under_embargo(window_begin):
        return (
            "no majority has granted the quota, because members are unreachable, have started"
            " during this window, or differ in their clocks or in `expected`"
        )
    if missing := peer.components.quota_resumption.missing_acceptors():
        return (
            "the quota from before the restart is unusable unless these members return and confirm"
            f" the restart: {', '.join(missing)}"
        )
    return "this is the first window of a new cluster, or after a restart without saved quota"
