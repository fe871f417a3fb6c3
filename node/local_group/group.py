"""The group of a node: the processes of its application on this machine.

`Config.local` makes such a node. It takes its name, its part of the data directory and the secret
from its place in the group (`places.py`), and calls the processes that run.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from hashlib import blake2b

import trio

from coterie.gossip import Address, Peer
from coterie.gossip.identity import SEED_BYTES
from coterie.node.config import Config, HostName, place_of
from coterie.node.errors import StartError
from coterie.node.key_derivation import cluster_key
from coterie.node.local_group.exit_watch import Pipes
from coterie.node.local_group.runtime_dirs import folder_name
from coterie.node.local_group.shared_data_dir import Parts
from coterie.node.local_group.slots import Places, Secret
from coterie.node.local_group.well_known_port import CommonPort
from coterie.node.log_events import log_event
from coterie.node.network.addresses import text_of
from coterie.node.network.seeds import Found
from coterie.node.node_lock import uninterrupted

log = logging.getLogger("coterie")

NO_DIRECTORY = b"no directory"
"""Keeps the keys of members without a data directory apart from those that earlier releases made in
the same way and put into directories."""

LOOK = 2.0
"""Seconds between two looks at the files of the group. Shorter finds sooner that they were deleted,
and costs an idle process more.
"""


Call = Callable[[Found], object]
HandOn = Callable[[Config], Awaitable[None]]


@uninterrupted
class Group:
    """One node's part in its group."""

    def __init__(self, config: Config) -> None:
        assert config.application is not None, "a group is that of an application"
        self._given = config
        self._cluster = config.cluster or folder_name(config.application)
        self._places = Places(config.application)
        self._pipes = Pipes(self._places.folders)
        self._has_ended: Callable[[str], object] = lambda _: None
        self._parts = None
        if config.data_dir is not None:
            self._parts = Parts(place_of(config.data_dir), config.disk_secrets)
        self._secret: Secret | None = None
        self._written: Address | None = None
        self._troubled = False
        self.key_seed: bytes | None = None
        """Makes the key of a member that got its name here."""
        self.joins: list[Address] = []
        """The members of the group to call, until one has answered."""

    async def enter(self, address: Address) -> Config:
        """Take a place for the node at this address, and return its settings. `StartError` when
        this user has no folder for it.
        """
        async with self._places.gate():
            self._secret = self._places.secret(None)
            if self._parts is None:
                self._places.take(address, lambda _: True)
            else:
                self._places.take(address, self._parts.take, self._parts.numbers())
                self._parts.seal()  # others would pass over a part that is being sealed
            # Read after our own address was written: of two that start without the gate, one sees
            # the other.
            self.joins = self._places.others()
        self._written = address
        given, name = self._given, self._given.name
        if isinstance(name, HostName):
            name = name.numbered(self._places.number)
            if self._parts is None:
                # One process has this name at a time. The next one is the same member, restarted:
                # otherwise the others would keep the name for one that was killed, until it has
                # failed. A part of a data directory has a key of its own, wherever it is used.
                key = self._secret.text[:64]
                self.key_seed = blake2b(
                    name.encode(), key=key, digest_size=SEED_BYTES, person=NO_DIRECTORY
                ).digest()
        return replace(
            given,
            name=name,
            secret=self._secret.text if given.secret is None else given.secret,
            cluster=self._cluster,
            data_dir=None if self._parts is None else self._parts.path(self._places.number),
        )

    async def run(
        self,
        peer: Peer,
        ports: Sequence[CommonPort],
        is_alone: Callable[[], bool],
        call: Call,
        hand_on: HandOn,
    ) -> None:
        """Keep the place for ever, so that newcomers find this node. Hold the common `ports` of the
        machine when no other does. `hand_on` runs a member with the settings that it gets, until
        another one holds its data.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._pipes.run, self._has_ended)
            for port in ports:
                nursery.start_soon(port.run, self._places)
            if self._parts is not None:
                nursery.start_soon(self._bring_in, self._parts, peer, hand_on)
            while True:
                await trio.sleep(LOOK)
                unanswered = bool(self.joins) and is_alone()
                if unanswered or self._places.changed or peer.address != self._written:
                    await self._renew(peer, call)
                elif self.joins:  # others have them, and their ports will be those of others
                    call(Found([], self.joins))
                    self.joins = []

    async def _bring_in(self, parts: Parts, peer: Peer, hand_on: HandOn) -> None:
        """Bring in what only unused parts of the data directory hold."""

        async def run(number: int) -> None:
            member = Config(
                name=HostName.own().numbered(number),
                bind=text_of(self._given.bind_addresses, port=0),
                join=[str(peer.address)],
                secret=self._given.secret or (self._secret and self._secret.text),
                cluster=self._cluster,
                data_dir=parts.path(number),
                disk_key=self._given.disk_key,
                profile=self._given.profile,
                shard_weight=0,  # it hands its shards over
            )
            await hand_on(member)

        await parts.bring_in(peer.context, run)

    async def _renew(self, peer: Peer, call: Call) -> None:
        """Write again what was deleted, and call processes that are not known as members."""
        former = self._secret
        try:
            async with self._places.gate():
                self._secret = self._places.secret(former)
                self._places.renew(peer.address)
                self._pipes.hold(peer.store.replica)
                found = self._places.others()
        except StartError as error:
            if not self._troubled:
                log.warning(
                    "new processes may not find this one: %s",
                    error,
                    extra=log_event("group.hidden", "reason"),
                )
            self._troubled = True
            return
        self._written, self._troubled = peer.address, False
        if self._given.secret is None and former is not None and self._secret.text != former.text:
            # Two secrets were made, because the folders were deleted or the gate was not kept.
            peer.change_secret(cluster_key(self._secret.text, self._cluster))
        members = {member.address for member in peer.members()}
        gone = [address for address in self.joins if address not in found]
        self.joins = [address for address in found if address not in members]
        call(Found(self.joins, gone))

    def show(self, peer: Peer, has_ended: Callable[[str], object]) -> None:
        """Have the others notice when this process ends; to be called before they know of it.
        `has_ended` gets the replica of each of them that is killed.
        """
        self._has_ended = has_ended
        self._pipes.hold(peer.store.replica)

    def look(self) -> None:
        """The member table has changed: perhaps a process has started."""
        self._pipes.look()

    def close(self) -> None:
        """Release the place."""
        if self._parts is not None:
            self._parts.close()
        self._pipes.close()
        self._places.close()
