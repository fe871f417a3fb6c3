"""Keeps a default from losing against an older delete.

A default is backdated, so that it loses against every value that its writer had not seen
(`default_stamp`). Suppose that another member deleted the key earlier, and still has the
tombstone. The default would lose against the tombstone too, although the key was indeed missing. No
single timestamp can lose against every older value and win against every older tombstone.

A member that finds a default behind an older tombstone therefore writes the default again, with the
tombstone's timestamp. It then still loses against every value that was written after the delete.
"""

from collections import OrderedDict
from hashlib import blake2b
from typing import NamedTuple

from coterie.crdt.core.clock import default_stamp, written_at
from coterie.crdt.core.expiry import is_expired
from coterie.crdt.core.fragment import PAYLOAD, STAMP
from coterie.crdt.core.kernel import Kernel
from coterie.crdt.core.values import DELETED, expiry_of, is_expiring

MAX_RECORDED_DEFAULTS = 10_000


class Default(NamedTuple):
    """What the write of a default over a tombstone does not reveal."""

    stamp: int
    """The timestamp that an ordinary write would have had."""
    min_counter: int
    """A lower bound for the counter of the default's dot. The key can still have an earlier,
    ordinary write, because a limit or a rollback can cancel the default.
    """


class DefaultRenewal:
    """Renews the defaults that a merge has hidden."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._recorded: OrderedDict[bytes, Default] = OrderedDict()
        """This process's latest defaults over tombstones, by the hash of their key, so that no
        erased key stays in memory.
        """

    def record(self, key: bytes, stamp: int, min_counter: int) -> None:
        """Remember the default that is about to be written to `key`, if it replaces a write."""
        if key in self._kernel.entries:
            self._recorded[_hash(key)] = Default(stamp, min_counter)
            if len(self._recorded) > MAX_RECORDED_DEFAULTS:
                self._recorded.popitem(last=False)

    def renew(self, key: bytes) -> None:
        """Write the default of `key` again if a tombstone that precedes the default hides it."""
        kernel = self._kernel
        entry = kernel.entries.get(key, ())
        unexpired = [write for write in entry if not is_expired(write[PAYLOAD], kernel.clock)]
        if not unexpired or unexpired[0][PAYLOAD] is not DELETED:
            return
        deleted_at = unexpired[0][STAMP]
        own = self._recorded.get(_hash(key))
        for stamp, replica, counter, payload in unexpired:
            time = written_at(stamp)
            if own is not None and replica == kernel.replica and counter >= own.min_counter:
                time = own.stamp
            if time > deleted_at and payload is not DELETED:
                self.record(key, time, kernel.context.last(kernel.replica) + 1)
                # The write replaces an equally large write, so no limit may refuse it.
                with kernel.unlimited():
                    if is_expiring(payload):
                        kernel.schedule_expiry(key, expiry_of(payload))
                    kernel.write(key, payload, default_stamp(time, deleted_at))
                return


def _hash(key: bytes) -> bytes:
    return blake2b(key, digest_size=16).digest()
