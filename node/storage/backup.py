"""The file of a backup, and how a node makes and restores one while it goes on.

A file has a line with its version, then the pieces of `coterie.crdt.backup`, each after its length,
and at the end a length of 0 and a hash of all before it. It is read to its end before anything is
restored, so a damaged one changes nothing. It has the data alone: no key, name, address or secret.

Where the cluster has a secret, the last piece is a *seal*, which only members with that secret can
make. Without it, values that would be unpickled are left out of a restore from outside. To releases
that know no seal, it is a piece without any keys. Passphrases can be tried on it, as on a datagram.
"""

from __future__ import annotations

import os
import struct
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Iterator
from contextlib import aclosing
from functools import partial
from hashlib import blake2b
from hmac import compare_digest
from typing import Any, BinaryIO, NamedTuple

import trio

from coterie.crdt import CrdtError
from coterie.crdt.backup import Backup, Undelete, ranges, without
from coterie.crdt.codec import encode
from coterie.crdt.context import CausalContext
from coterie.crdt.fragment import NOTHING, Entry, Fragment
from coterie.crdt.range_sync import Range
from coterie.crdt.store import parse_key
from coterie.crdt.store_format import STORE
from coterie.crdt.values import Timed
from coterie.gossip.peer import Peer
from coterie.node.errors import BackupError
from coterie.node.pickle_policy import is_unpickled
from coterie.node.storage.atomic_file import WholeFile

FORMAT = 1
"""The version of the file. A later one may have other pieces, so others are refused."""

BEGINNING = b"coterie backup "
HEAD = BEGINNING + b"%d\n" % FORMAT

LENGTH = struct.Struct(">I")
HASH_BYTES = 32

BLOCK = 2**18
"""The bytes that are written or read at a time."""

BUSY = 0.05
"""Seconds between two looks whether a comparison with a member has ended."""

GAPS_MAX = 1000
"""The most gaps that a restore may leave in the causal context of a member. Each adds five bytes to
every message with data, until a member fills it."""

TRUSTING = "`Node.restore` in a program that trusts the file"


class Restored(NamedTuple):
    """What a restore has done."""

    written: int
    """The entries that were written again."""
    left_out: int
    """The values that were left out, because they would be unpickled."""


def framed(pieces: Iterable[bytes], key: bytes = b"") -> Iterator[bytes]:
    """The contents of a file with these pieces, sealed with the key if there is one."""
    digest = blake2b(HEAD, digest_size=HASH_BYTES)
    yield HEAD
    for piece in pieces:
        part = LENGTH.pack(len(piece)) + piece
        digest.update(part)
        yield part
    if key:
        part = _seal(digest.digest(), key)
        digest.update(part)
        yield part
    end = LENGTH.pack(0)
    digest.update(end)
    yield end + digest.digest()


def _seal(before: bytes, key: bytes) -> bytes:
    """The piece that seals a file whose contents before it have this hash, after its length."""
    name = blake2b(before, digest_size=HASH_BYTES, key=key, person=b"coterie backup").hexdigest()
    piece = encode(STORE, Fragment({}, CausalContext([(name, 1, 1)])))
    return LENGTH.pack(len(piece)) + piece


def check(file: BinaryIO, keys: Collection[bytes] = ()) -> bool:
    """Whether a backup is sealed with one of these keys. `BackupError` unless the file, from its
    beginning, is one whole backup of this format.
    """
    file.seek(0)
    line = file.readline(len(HEAD) + 20)
    if line != HEAD:
        if HEAD.startswith(line) and line:
            raise _damaged("its end is missing")
        version = line.removeprefix(BEGINNING).strip()
        if line.startswith(BEGINNING) and version.isdigit():
            why = f"it has format {int(version)}, and this release reads format {FORMAT}"
            raise BackupError("the backup cannot be read", why=why, remedy="a later release")
        what, why = "this is no backup", "it does not begin like one"
        raise BackupError(what, why=why, remedy="a file that `coterie backup` wrote")
    digest = blake2b(line, digest_size=HASH_BYTES)
    whole = digest.copy()
    while True:
        before_last, whole = whole, digest.copy()
        head = file.read(LENGTH.size)
        digest.update(head)
        if len(head) < LENGTH.size:
            raise _damaged("its end is missing")
        (left,) = LENGTH.unpack(head)
        if not left:
            break
        while left:
            block = file.read(min(left, BLOCK))
            if not block:
                raise _damaged("its end is missing")
            digest.update(block)
            left -= len(block)
    end = file.read(HASH_BYTES + 1)
    if len(end) < HASH_BYTES:
        raise _damaged("its end is missing")
    if end != digest.digest():
        raise _damaged("it was changed after it was written")
    for key in keys:
        sealed = before_last.copy()
        sealed.update(_seal(before_last.digest(), key))
        if compare_digest(sealed.digest(), whole.digest()):
            return True
    return False


def pieces_in(file: BinaryIO) -> Iterator[bytes]:
    """The pieces of a file that was checked."""
    file.seek(len(HEAD))
    while size := LENGTH.unpack(file.read(LENGTH.size))[0]:
        yield file.read(size)


def _damaged(why: str) -> BackupError:
    return BackupError("the backup is damaged", why=why, remedy="another backup")


async def contents(peer: Peer, told: set[Any], key: bytes) -> AsyncGenerator[bytes, None]:
    """The contents of a file, sealed with the key if there is one: what a peer holds at some moment
    from now on. Other tasks run after each step. What is in `told` has a method `notice`, which is
    called with each key that changes.
    """
    backup = Backup(peer.store)
    told.add(backup)
    try:
        while backup.advance():
            await trio.lowlevel.checkpoint()
    finally:
        told.discard(backup)
    block = bytearray()
    for part in framed(backup.pieces(), key):
        block += part
        if len(block) >= BLOCK:
            yield bytes(block)
            block.clear()
        await trio.lowlevel.checkpoint()
    yield bytes(block)


async def save(path: str | os.PathLike[str], blocks: AsyncGenerator[bytes, None]) -> None:
    """Write a file; it gets its name when it is complete."""
    # Not one of trio's common threads: blocking calls of the user may occupy all of them.
    in_thread = partial(trio.to_thread.run_sync, limiter=trio.CapacityLimiter(1))
    file = WholeFile(path)
    try:
        async with aclosing(blocks):
            async for block in blocks:
                await in_thread(file.write, block)
        await in_thread(file.finish)
    finally:
        file.discard()


async def join(
    peer: Peer,
    file: BinaryIO,
    clock: Callable[[], int],
    step: Callable[[], None],
    *,
    undelete: bool,
    keys: Collection[bytes] | None,
    is_gone: bool,
) -> Restored:
    """Join the backup in a file. `step` is called after each step, for what the peer has to do
    then. `BackupError`, and nothing changes, for any other file.

    Unless the file is sealed with one of the `keys`, values that would be unpickled are left out.
    With None, the file is trusted. `is_gone` says that no member of the backup's cluster will come
    back.
    """
    in_thread = partial(trio.to_thread.run_sync, limiter=trio.CapacityLimiter(1))
    is_trusted = await in_thread(check, file, keys or ()) or keys is None
    left_out, dots = 0, CausalContext()
    try:
        for _, fragment in ranges(pieces_in(file)):
            for leaf, entry in () if is_trusted else fragment.entries.items():
                if _is_unpickled(leaf, entry):
                    left_out += 1
                    for write in entry:
                        dots.add(write[1:3])
            await trio.lowlevel.checkpoint()
    except CrdtError as error:
        raise _damaged(str(error)) from None
    if is_gone:
        dots = NOTHING
    elif sum(1 for _ in dots.beyond(peer.store.context)) > GAPS_MAX:
        raise BackupError(
            "the backup is restored only by a program",
            why=f"it has {left_out} values that would be unpickled, and no seal of this cluster",
            remedy=f"--take-rights if its own cluster is gone, or {TRUSTING}",
        )

    def parts() -> Iterator[tuple[Range, Fragment]]:
        whole = ranges(pieces_in(file))
        return without(whole, _is_unpickled, dots, peer.store) if left_out else whole

    state = peer.whole_state()
    while not state.begin():
        await trio.sleep(BUSY)
        step()
    try:
        left = parts()
        while state.join(left):
            step()
            await trio.lowlevel.checkpoint()
    finally:
        state.end(clock())
    if not undelete:
        return Restored(0, left_out)
    again = Undelete(peer.store)
    for _, fragment in parts():
        again.take(fragment)
        step()
        await trio.lowlevel.checkpoint()
    while again.finish():
        step()
        await trio.lowlevel.checkpoint()
    return Restored(again.written, left_out)


def _is_unpickled(leaf: bytes, entry: Entry) -> bool:
    """Whether a back end would unpickle one of the writes of a leaf."""
    for _, _, _, payload in entry:
        value = payload.value if type(payload) is Timed else payload
        if type(value) is bytes and is_unpickled(parse_key(leaf)[0], value):
            return True
    return False
