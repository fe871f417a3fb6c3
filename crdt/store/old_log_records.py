"""Repairs the incomplete logs that release 0.1.0 could leave on the disk.

That release could omit a dot's log record if Ctrl-C interrupted a write. The saved context then has
a dot that is neither logged nor truncated, so no other member could pull that update.

Release 0.4.0 has the opposite fault: when it restores log entries, it includes writes outside the
context. Those records need no repair, because `saved_state.py` treats them as obsolete.
"""

from coterie.crdt.core.context import CausalContext
from coterie.crdt.core.fragment import EMPTY_CONTEXT, dot_of, is_seen, union

from .saved_state import SavedState


def repair_incomplete_log(saved: SavedState) -> None:
    """Make every dot of `saved.context` either logged or truncated, if that is not yet so."""
    if not saved.logged_or_truncated.covers(saved.context):
        _log_live_writes(saved)
        _forget_unlogged_dots(saved)


def _log_live_writes(saved: SavedState) -> None:
    """Add a log entry for each live write that has none. The write reveals the key of its dot."""
    for write in saved.implying_writes.values():
        saved.logged_or_truncated.add(dot_of(write))
    for key, entry in saved.entries.items():
        for _, replica, counter, _ in entry:
            if saved.logged_or_truncated.add((replica, counter)):
                saved.log.setdefault(replica, {})[counter] = key
                saved.repaired.setdefault(key, []).append((replica, counter, counter))


def _forget_unlogged_dots(saved: SavedState) -> None:
    """Treat the dots whose keys are unknown as unseen, so that other members resend them.

    These dots are also added to the extra context of every logged key. Otherwise a write that was
    replaced locally could be resurrected.
    """
    lost = CausalContext(saved.context.beyond(saved.logged_or_truncated))
    saved.context = saved.context.common(saved.logged_or_truncated)
    saved.keys_beyond_context = [
        key for key, entry in saved.entries.items() if not is_seen(entry, saved.context)
    ]
    logged_keys = dict.fromkeys(key for log in saved.log.values() for key in log.values())
    for key in logged_keys:
        saved.extra_contexts[key] = union(saved.extra_contexts.get(key, EMPTY_CONTEXT), lost)
        saved.repaired.setdefault(key, [])
