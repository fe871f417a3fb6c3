"""The state that survives a restart: key, epoch, what is known of other members, and the data.

Records are plain keys and values, so any disk will do. Each boot is a new replica of the data (a
new name in the causal context), so no dot is ever used twice, even if the last writes were lost.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping

from coterie.crdt import CrdtError, Store

from .coordination.services import Failure
from .identity import SEED_BYTES
from .member import Address, Claim, Recipient, State, is_name
from .members.membership import EPOCH_MAX, MAX_MEMBERS
from .wire.claims import decode_claim, encode_claim
from .wire.envelope import Dropped

_IDENTITY, _EPOCH, _MEMBER, _DATA, _NAME, _REPLICA = b"i", b"e", b"m", b"d", b"n", b"w"
_CLAIM, _FAILURE, _KEYRING, _SHARD = b"c", b"f", b"k", b"h"
_ABSENCE = b"a"

Record = tuple[bytes, bytes | None]


class Persistence:
    """Reads what an earlier run persisted, and gathers what this one is to persist."""

    def __init__(self, recovered: Mapping[bytes, bytes] | None) -> None:
        self._durable = recovered is not None
        self._all: Mapping[bytes, bytes] = recovered or {}
        self._recovered = {key: value for key, value in self._all.items() if key[:1] != _DATA}
        """The same without those of the data."""
        cut = len(_REPLICA)
        self._replicas = {
            key[cut:].decode(errors="replace"): name.decode(errors="replace")
            for key, name in self._recovered.items()
            if key.startswith(_REPLICA)
        }
        self._name = self._replica = ""  # of this boot
        self.pending: list[Record] = []
        """The records to persist next, beside those of the data."""

    def identity(self, entropy: Callable[[int], bytes], given: bytes | None = None) -> bytes:
        """The seed of this member's long-term key: `given` or made at the first boot, and kept."""
        known = self._recovered.get(_IDENTITY)
        if known is not None and len(known) == SEED_BYTES:
            return known
        fresh = entropy(SEED_BYTES) if given is None else given
        self.pending.append((_IDENTITY, fresh))
        return fresh

    def next_epoch(self, wall: int, entropy: Callable[[int], bytes]) -> int:
        """The epoch of this boot: the wall clock, or a little more than the last epoch where the
        clock is behind that, or so far ahead that a later boot could not go above it. The
        difference is random: after a restore from an old disk, two boots may start from the same
        last epoch.
        """
        last = int.from_bytes(self._recovered.get(_EPOCH, b""), "big")
        if last >= 2**63:
            raise CrdtError("malformed record of the epoch")
        usable = last < wall < EPOCH_MAX
        epoch = wall if usable else last + 1 + int.from_bytes(entropy(4), "big")
        self.pending.append((_EPOCH, epoch.to_bytes(8, "big")))
        return epoch

    def recall(self, key: bytes) -> bytes | None:
        """A record as the last run has kept it."""
        return self._recovered.get(key)

    def keyring(self) -> bytes | None:
        """What an earlier run has kept of the keyring."""
        return self._recovered.get(_KEYRING)

    def keep_keyring(self, saved: bytes) -> None:
        self.pending.append((_KEYRING, saved))

    def begin_replica(self, replica: str, name: str) -> None:
        """This boot writes as this replica, and its member has this name."""
        self._replica = replica
        self._keep_name(name, [replica])

    def former_replicas(self) -> dict[str, str]:
        """The replicas that earlier boots wrote as, each with the name that its member had."""
        return dict(self._replicas)

    def forget_replicas(self, replicas: Iterable[str]) -> None:
        """Drop replicas that earlier boots wrote as."""
        gone = [replica for replica in replicas if self._replicas.pop(replica, None) is not None]
        self.pending.extend((_REPLICA + replica.encode(), None) for replica in gone)

    def forget_own_replica(self) -> None:
        """Drop the replica of this process, whose rights another member has inherited."""
        self.pending.append((_REPLICA + self._replica.encode(), None))

    def former_name(self) -> str:
        """The name of the member that this directory is of; empty where that is not known. Releases
        before 0.3 kept it apart from the replicas only if it was not the name that was set.
        """
        names = {*self._replicas.values()}
        name = self._recovered.get(_NAME, b"").decode(errors="replace")
        name = name or (names.pop() if len(names) == 1 else "")
        return name if is_name(name) else ""

    def rename(self, name: str) -> None:
        """The member has another name from now on, and what earlier boots had stays its own."""
        own = [replica for replica, holder in self._replicas.items() if holder == self._name]
        self._replicas |= dict.fromkeys(own, name)
        self._keep_name(name, [*own, self._replica])

    def _keep_name(self, name: str, replicas: Iterable[str]) -> None:
        self._name = name
        self.pending.append((_NAME, name.encode()))
        self.pending.extend((_REPLICA + replica.encode(), name.encode()) for replica in replicas)

    def begin_anew(self, entropy: Callable[[int], bytes]) -> bytes:
        """The directory is a copy: the seed of a new key for it. What earlier boots had belongs to
        the member that it was copied from.
        """
        self.forget_replicas([*self._replicas])
        fresh = entropy(SEED_BYTES)
        self.pending.append((_IDENTITY, fresh))
        return fresh

    def known_members(self) -> Iterator[Recipient]:
        """The members that an earlier run knew."""
        for key, value in self._recovered.items():
            if key.startswith(_MEMBER):
                try:
                    name = key.removeprefix(_MEMBER).decode(errors="replace")
                    yield Recipient(Address.parse(value.decode()), name)
                except ValueError as error:
                    raise CrdtError(f"malformed record of a member: {error}") from None

    def known_names(self) -> Iterator[str]:
        """The names of the members that an earlier run knew."""
        for key in self._recovered:
            if key.startswith(_MEMBER):
                yield key.removeprefix(_MEMBER).decode(errors="replace")

    def known_claims(self) -> list[Claim]:
        """The latest claims about members that an earlier run knew: those that did not leave first,
        then departed ones. Where there are too many, the others are dropped: a member that restarts
        every day would keep the names of all that ever left.
        """
        names = [key.removeprefix(_CLAIM) for key in self._recovered if key.startswith(_CLAIM)]
        names.sort(key=lambda name: _MEMBER + name not in self._recovered)
        self.pending.extend((_CLAIM + name, None) for name in names[MAX_MEMBERS:])
        found = []
        for name in names[:MAX_MEMBERS]:
            try:
                claim = decode_claim(self._recovered[_CLAIM + name])
            except (ValueError, Dropped) as error:
                raise CrdtError(f"malformed record of a member: {error!r}") from None
            # A release that does not know these records may have met or forgotten it since.
            listed = _MEMBER + claim.name.encode() in self._recovered
            if listed == (claim.state is not State.LEFT):
                found.append(claim)
        return found

    def failures(self) -> Iterator[Failure]:
        """The providers of services that had failed at the end of the last run."""
        for key, value in self._recovered.items():
            if key.startswith(_FAILURE):
                try:
                    yield Failure(int.from_bytes(value[:8], "big"), decode_claim(value[8:]))
                except (ValueError, Dropped) as error:
                    raise CrdtError(f"malformed record of a failure: {error!r}") from None

    def keep_failure(self, provider: str, failure: Failure | None) -> None:
        """Keep that a provider of services has failed; with None, that it has not any more."""
        value = None
        if failure is not None:
            value = failure.wall.to_bytes(8, "big") + encode_claim(failure.claim)
        self.pending.append((_FAILURE + provider.encode(), value))

    def absences(self) -> dict[str, bytes]:
        """Return the records of absent members that the previous run saved, by directory."""
        return {
            key[1:].decode(errors="replace"): value
            for key, value in self._recovered.items()
            if key.startswith(_ABSENCE)
        }

    def keep_absence(self, directory: str, record: bytes | None) -> None:
        """Save the record of an absent member, or delete it."""
        self.pending.append((_ABSENCE + directory.encode(), record))

    def load_into(self, store: Store) -> None:
        """Give the store its data back. Its records are not kept: they may be a million."""
        records, self._all = self._all, {}
        store.load(records, _DATA)

    @property
    def durable(self) -> bool:
        """Whether there is a disk."""
        return self._durable

    def take_shards(self) -> dict[bytes, bytes]:
        """The records of shards, which are not kept here from now on."""
        cut, rest, found = len(_SHARD), dict[bytes, bytes](), dict[bytes, bytes]()
        for key, value in self._recovered.items():
            if key.startswith(_SHARD):
                found[key[cut:]] = value
            else:
                rest[key] = value
        self._recovered = rest
        return found

    def keep_shard(self, key: bytes, record: bytes | None) -> None:
        """Keep a record of a shard, or delete it."""
        if self._durable:
            self.pending.append((_SHARD + key, record))

    def remember(self, member: Claim) -> None:
        """Keep a member's address, and the claim about it."""
        name = member.name.encode()
        self.pending.append((_MEMBER + name, str(member.address).encode()))
        self.pending.append((_CLAIM + name, encode_claim(member)))

    def depart(self, gone: Claim) -> None:
        """Keep that a member left: others may not know it when this one has restarted."""
        name = gone.name.encode()
        self.pending.append((_MEMBER + name, None))
        self.pending.append((_CLAIM + name, encode_claim(gone)))

    def forget(self, name: str) -> None:
        """Keep nothing of a member that is not expected or not listed any more."""
        self.pending.extend((kind + name.encode(), None) for kind in (_MEMBER, _CLAIM))

    def take(self, store: Store) -> tuple[Record, ...]:
        """The records to persist now: `pending` and those of the data; none without a disk."""
        if not self._durable:
            self.pending.clear()
            store.discard_records()
            return ()
        pending, self.pending = self.pending, []
        return (*pending, *store.take_records(_DATA))
