"""Joins the leaves of a backup with the live leaves of a store or a shard.

A restore computes the state that a replica would have if it had both the live data and the chosen
part of the backup, and merges that state like the state of a peer.

A restore of only some names cannot adopt the backup's causal context, because the writes to all
other names would then count as removed. Adopting single dots would leave permanent gaps in the
context. It therefore gives each writer an alias per name, and adopts all of the writer's dots under
that alias. The alias is the writer's replica ID followed by a hash of the name. Every later restore
treats a dot and its alias as the same write, so deleted entries stay deleted, in any sequence of
full and selective restores.
"""

from collections.abc import Callable
from hashlib import blake2b

from coterie.crdt.core.context import ALIAS_SEPARATOR, CausalContext, Dot, original_replica
from coterie.crdt.core.fragment import EMPTY_CONTEXT, Entry, Write, dot_of, join_entries, union


def was_restored(seen: CausalContext, name: bytes) -> bool:
    """Return whether a selective restore has added writes of `name` to the context `seen`."""
    suffix = _alias_suffix(name)
    return any(replica.endswith(suffix) for replica, _, _ in seen.spans())


def _alias_suffix(name: bytes) -> str:
    return ALIAS_SEPARATOR + blake2b(name, digest_size=8).hexdigest()


def _original_dot(write: Write) -> Dot:
    replica, counter = dot_of(write)
    return original_replica(replica), counter


class BackupJoin:
    """Joins one backup with one store or shard, without changing either.

    Args:
        known: The causal context of the backup.
        seen: Returns the causal context of the live data.
        name_of: Returns the part of a key that identifies its name.
        is_selective: Whether only some names are joined.
    """

    def __init__(
        self,
        known: CausalContext,
        seen: Callable[[], CausalContext],
        name_of: Callable[[bytes], bytes],
        *,
        is_selective: bool,
    ) -> None:
        self._known = known
        self._seen = seen
        self._name_of = name_of
        self._is_selective = is_selective
        self._has_aliases = is_selective or any(
            ALIAS_SEPARATOR in replica for replica, _, _ in (*known.spans(), *seen().spans())
        )
        self._new_aliases: dict[str, set[str]] = {}
        """The aliases that have unseen writes, by original replica."""
        self._has_changes = False

    def join(
        self,
        key: bytes,
        live: Entry,
        saved: Entry,
        live_extra: CausalContext = EMPTY_CONTEXT,
        saved_extra: CausalContext = EMPTY_CONTEXT,
    ) -> Entry:
        """Return the joined writes of `key`, given the writes and extra context of both sides."""
        known = union(self._known, saved_extra) if saved_extra else self._known
        if self._has_aliases:
            joined = self._join_with_aliases(key, live, live_extra, saved, known)
        else:
            joined = join_entries(live, self._seen(), live_extra, saved, known)
        self._has_changes |= joined != live
        return joined

    def _join_with_aliases(
        self, key: bytes, live: Entry, extra: CausalContext, saved: Entry, known: CausalContext
    ) -> Entry:
        """Keep each write that both sides have, or that the other side has never seen."""
        seen = self._seen()
        suffix = _alias_suffix(self._name_of(key))

        def is_in(context: CausalContext, write: Write) -> bool:
            replica, counter = _original_dot(write)
            return (replica, counter) in context or (replica + suffix, counter) in context

        shared = set(map(_original_dot, live)) & set(map(_original_dot, saved))
        joined = {
            dot_of(write): write
            for write in live
            if _original_dot(write) in shared or not is_in(known, write)
        }
        for write in saved:
            stamp, replica, counter, payload = write
            is_new = not is_in(seen, write) and not is_in(extra, write)
            if self._is_selective:
                replica = original_replica(replica) + suffix
            elif _original_dot(write) in shared:
                # The dot is about to enter the context, so its write must be stored with it.
                is_new = dot_of(write) not in seen and dot_of(write) not in extra
            if is_new:
                joined[replica, counter] = stamp, replica, counter, payload
        for replica, counter in joined:
            if replica.endswith(suffix) and (replica, counter) not in seen:
                self._new_aliases.setdefault(original_replica(replica), set()).add(replica)
        return tuple(sorted(joined.values(), reverse=True))

    def context(self, own_replica: str) -> CausalContext:
        """Return the causal context of the joined state. Call `join` for every key first."""
        seen = self._seen()
        context = seen.copy()
        if not self._is_selective:
            context.merge(self._known)
        # Each new alias gets all dots that the backup has of its writer.
        if self._new_aliases:
            for replica, low, high in self._known.spans():
                for alias in self._new_aliases.get(original_replica(replica), ()):
                    if replica in (alias, original_replica(alias)):
                        context.add_span(alias, low, high)
        if self._has_changes and seen.covers(context):
            # Other replicas notice a removal only if the context grows.
            context.advance(own_replica + ALIAS_SEPARATOR)
        return context
