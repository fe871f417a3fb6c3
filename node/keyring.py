"""Changes of the cluster's secrets while it runs, and members that are thrown out."""

from __future__ import annotations

import builtins
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass

import trio

from coterie.gossip import Member
from coterie.gossip.encryption.keyring import SECRETS_MAX
from coterie.gossip.encryption.keyring_sync import Keys as PeerKeys
from coterie.gossip.encryption.keyring_sync import secret_id
from coterie.gossip.member import State, has_disk
from coterie.node.config import secret_in
from coterie.node.coordination.handles import Handle
from coterie.node.driver import clock
from coterie.node.durations import check_timeout
from coterie.node.errors import NodeError, SyncTimeout
from coterie.node.key_derivation import as_key, cluster_key
from coterie.node.log_events import log_event
from coterie.node.runtime import Runtime

log = logging.getLogger("coterie")

CONFIRMED = 30.0
"""Seconds in which all members have to confirm a change."""

TOLD = 2.0
"""Seconds in which members have to tell which secret is in their settings."""

NEW = "coterie keygen > new-secret, and that file"
"""The remedy where a secret may be known to whoever must not have it."""

ASK_AGAIN = 0.3

LOOK = 0.1


@dataclass(frozen=True, slots=True)
class Secret:
    """One of the valid secrets."""

    id: str
    """Eight hexadecimal digits."""
    members: tuple[str, ...]
    """The running members that hold it."""
    settings: tuple[str, ...]
    """Those of them that have it in their settings, and start with it."""


class Keys(Handle):
    """The secrets with which members get into the cluster."""

    _runtime: Callable[[], Runtime]

    async def list(self) -> list[Secret]:
        """The valid secrets; none in a cluster that needs none."""
        keys = self._of_peer()
        if not keys.ring.version and not self._runtime().config.secret_bytes:
            return []
        settings = await self._settings(keys)
        running = {self._peer().name, *self._peer().running()}
        held = tuple(sorted(running - {*keys.others()}))
        return [
            Secret(id_, held, tuple(sorted(name for name in settings if settings[name] == id_)))
            for id_ in (secret_id(secret).hex() for secret in keys.ring.secrets)
        ]

    async def add(self, secret: str | bytes, *, timeout: float = CONFIRMED) -> str:
        """Let in whoever has this secret, too, and return its id. `SyncTimeout` when not all
        members have confirmed that in time; it goes on spreading.
        """
        check_timeout(timeout)
        keys, new = self._of_peer(), await self._key(secret)
        if keys.ring.closed and new in keys.ring.secrets:
            raise NodeError("an expelled member may know this secret", remedy=NEW)
        if keys.ring.out and keys.was_removed(new):
            raise NodeError("this secret was removed: an expelled member may know it", remedy=NEW)
        if new not in keys.ring.secrets:
            await self._check_all_can(keys)
            if len(keys.ring.secrets) >= SECRETS_MAX:
                remedy = "remove one first"
                raise NodeError(f"there are {SECRETS_MAX} valid secrets", remedy=remedy)
            self._runtime().apply(keys.add, new, clock())
        await self._confirmed(keys, timeout, lambda: new in keys.ring.secrets)
        return secret_id(new).hex()

    async def remove(
        self,
        id: str,  # noqa: A002
        force: bool = False,
        *,
        timeout: float = CONFIRMED,
    ) -> None:
        """Let nobody in with the secret of this id any more. Unless by `force`, it stays while
        running members hold no other one, or have it in their settings.
        """
        check_timeout(timeout)
        keys = self._of_peer()
        self._check_can_change()
        if not isinstance(id, str):
            raise TypeError(f"an id is a str, not {id!r}")
        old = next((each for each in keys.ring.secrets if secret_id(each).hex() == id), None)
        if old is None:
            shown = f"the id {id!r}" if len(id) <= len(secret_id(b"").hex()) else "this id"
            raise NodeError(f"no valid secret has {shown}", remedy="coterie keys list")
        if len(keys.ring.secrets) == 1:
            raise NodeError("this is the only secret", remedy="first coterie keys add FILE")
        await self._check_all_can(keys)
        if not force:
            if others := keys.others():
                raise _refused("these hold no other secret yet", others, "again in a moment")
            settings = await self._settings(keys, timeout)
            if silent := keys.silent():
                raise _refused("these do not tell their settings", silent, "again in a moment")
            if configured := [name for name, known in settings.items() if known == id]:
                remedy = "another secret in their settings, or --force"
                raise _refused("these have it in their settings", configured, remedy)
        self._runtime().apply(keys.remove, old, clock())
        await self._confirmed(keys, timeout, lambda: old not in keys.ring.secrets)

    async def expel(
        self,
        names: Collection[str],
        secret: str | bytes,
        *,
        force: bool = False,
        timeout: float = CONFIRMED,
    ) -> builtins.list[str]:
        """See `Node.expel`."""
        check_timeout(timeout)
        for name in names:
            if not isinstance(name, str):
                raise TypeError(f"a name is a str, not {name!r}; try: expel(*names, secret=…)")
        keys, runtime = self._of_peer(), self._runtime()
        new = await self._key(secret)
        peer = self._peer()
        known = {each.name: each for each in (*peer.absent(), *peer.members())}
        if not names:
            raise NodeError("nobody is named", remedy="the names of members")
        for name in names:
            if name == peer.name:
                remedy = "the same at another member"
                raise NodeError("a member cannot expel itself", remedy=remedy)
            if name not in known:
                raise NodeError(f"there is no member {name!r}", remedy="coterie members")
        is_repeated = (new,) == keys.ring.secrets and keys.are_expelled(names)
        if new in keys.ring.secrets and not is_repeated:
            raise NodeError("this secret is valid already: the expelled may know it", remedy=NEW)
        if keys.was_removed(new):
            raise NodeError("this secret was valid before: the expelled may know it", remedy=NEW)
        await self._check_all_can(keys)
        hosts = {host for name in names for host in _hosts(known[name])}
        beside = [n for n, m in known.items() if n not in names and hosts & _hosts(m)]
        if beside and not force:
            remedy = "name them too, or --force"
            raise _refused("these are on the same machine", beside, remedy)
        settings, id_ = await self._settings(keys, timeout), secret_id(new).hex()
        if not is_repeated:  # after a time-out
            runtime.apply(keys.expel, names, new, clock())
        await self._confirmed(keys, timeout, lambda: new in keys.ring.secrets)
        return sorted(  # also those that do not answer just now
            claim.name
            for claim in self._peer()._membership.claims()
            if claim.state is not State.LEFT
            and settings.get(claim.name) != id_
            and not has_disk(claim.more)
        )

    def _of_peer(self) -> PeerKeys:
        return self._peer().keys

    def _check_can_change(self) -> None:
        runtime = self._runtime()
        if not runtime.config.secret_bytes:
            remedy = "coterie keygen > secret, and that file in the settings of all members"
            raise NodeError("this cluster has no secret that could change", remedy=remedy)
        if runtime.has_generated_secret:
            remedy = "a secret in the settings of all its processes"
            raise NodeError("the application made this cluster's secret itself", remedy=remedy)

    async def _key(self, secret: object) -> bytes:
        """The key of a new secret. A passphrase is stretched, in a thread."""
        self._check_can_change()
        text = b""
        with suppress(UnicodeEncodeError):  # half a character
            text = secret_in(secret) if isinstance(secret, str | bytes) else b""
        if not text:
            what = "the secret is empty or neither text nor bytes"
            raise NodeError(what, remedy="coterie keygen > new-secret")
        if as_key(text) is None:
            log.warning(
                "the new secret is not one that `coterie keygen` printed",
                extra=log_event("secret.weak"),
            )
        return await trio.to_thread.run_sync(cluster_key, text, self._runtime().config.cluster)

    async def _check_all_can(self, keys: PeerKeys) -> None:
        """Members of earlier releases know one secret for ever. And where a disk is full, this node
        ends, before others hear of a change.
        """
        if keys.was_expelled:
            remedy = "the same at another member, and an empty data directory for this one"
            raise NodeError("this member was expelled once", remedy=remedy)
        if earlier := keys.earlier():
            raise _refused("these run an earlier release", earlier, "upgrade them first")
        runtime = self._runtime()
        if runtime.disk is not None:
            runtime.apply(keys.save)
            runtime.wake_peer()
            await runtime.disk.flush()

    async def _settings(self, keys: PeerKeys, timeout: float = TOLD) -> dict[str, str]:
        """The ids of the secrets in the settings of running members, as far as they tell."""
        runtime = self._runtime()
        runtime.apply(keys.ask)
        asked, end = trio.current_time(), trio.current_time() + min(timeout, TOLD)
        while keys.silent():
            if (now := trio.current_time()) >= end:
                break
            if now >= asked + ASK_AGAIN:
                runtime.apply(keys.ask_again)
                asked = now
            await runtime.driver.wait_for_datagrams(LOOK)
        own = {runtime.unlocked_peer().name: secret_id(keys.secret)}
        return {name: id_.hex() for name, id_ in (keys.settings | own).items()}

    async def _confirmed(self, keys: PeerKeys, timeout: float, counts: Callable[[], bool]) -> None:
        """Return when all running members have the keyring; `SyncTimeout` when that takes too long,
        `NodeError` when somebody else has changed it meanwhile.
        """
        runtime = self._runtime()
        with trio.move_on_after(max(0, timeout)):
            while counts() and keys.others():
                await runtime.driver.wait_for_datagrams(LOOK)
        if not counts():
            what, why = "somebody else changed the secrets at once", "that change counts"
            raise NodeError(what, why=why, remedy="coterie keys list")
        if others := keys.others():
            running = 1 + len(self._peer().running())
            raise SyncTimeout(running - len(others), running, tuple(others))


def _refused(what: str, names: Collection[str], remedy: str) -> NodeError:
    return NodeError(f"{what}: {', '.join(sorted(names))}", remedy=remedy)


def _hosts(member: Member) -> set[str]:
    """The addresses of the machine of a member."""
    return {at.host for at in (member.address, member.second_address) if at is not None}
