"""Random histories of secrets, thieves and repeated datagrams, played by real peers.

A history is a conversation of honest members and thieves on a network with losses. Somebody records
all datagrams, and repeats one after the other, also with other numbers, at any honest member.
"""

from __future__ import annotations

from collections.abc import Collection
from random import Random

from coterie.gossip import Peer, Transmit
from coterie.gossip.encryption.keyring import Expulsion, Keyring
from coterie.gossip.identity import member_id
from coterie.gossip.member import Address
from coterie.gossip.wire.envelope import CALL, decode_notice
from coterie.sim.invariants.replays import state_of
from tests.gossip.conversation import Conversation, where

REPEATED_EACH_SECOND = 10


def secret(name: str) -> bytes:
    """The secret that a text stands for."""
    return name.encode().ljust(32, b".")


class History(Conversation):
    """A conversation in which somebody repeats what others said."""

    def __init__(self, seed: int, names: Collection[str]) -> None:
        super().__init__(seed=seed)
        self.random = Random(f"history {seed}")
        self.recorded: list[tuple[bytes, Address, Address]] = []
        self.counted: set[bytes] = set()
        """The datagrams of pairs that counted at their receiver."""
        self.nonces: dict[bytes, bytes] = {}
        self.wrong: list[str] = []
        for name in names:
            self.peer(name, join=[where("m0")] if name != "m0" else (), recovered={})
        self.until(self.settled, 30)
        self.loss = 0.1

    # Time, and the one who repeats.

    def go_on(self, seconds: float, honest: Collection[str]) -> None:
        """Let time pass, while datagrams are repeated to honest members."""
        for _ in range(round(seconds * REPEATED_EACH_SECOND)):
            self.run(1 / REPEATED_EACH_SECOND)
            self.repeat(honest)

    def repeat(self, honest: Collection[str]) -> None:
        """Repeat a datagram at its receiver or another member, or one with another number."""
        datagram, source, to = self.random.choice(self.recorded)
        forged = datagram[:1] != CALL and self.random.random() < 0.2
        if forged:
            datagram = datagram[:9] + b"\x7f" + datagram[10:]
        peer = self.peers[self.random.choice([*honest])]
        if self.random.random() < 0.6:
            peer = next((p for p in self.peers.values() if p.address == to), peer)
        is_late = peer.address == to and datagram not in self.counted and datagram[:1] != CALL
        if peer.name not in honest or (is_late and not forged):
            return
        peer.receive(b"", source, self.now)  # what was waiting is done before
        self._perform(peer)
        before = state_of(peer)
        peer.receive(datagram, source, self.now)
        sent = [e.datagram for e in peer._outbox.effects if isinstance(e, Transmit)]
        after = state_of(peer)
        changed = [name for name in after if after[name] != before[name]]
        if changed:
            self.wrong.append(f"a repeated datagram changed {changed}")
        if sum(map(len, sent)) > (len(datagram) if datagram[:1] == CALL else 0):
            self.wrong.append("a repeated datagram was answered with more")
        self._perform(peer)

    def give(self, peer: Peer, datagram: bytes, source: Address) -> None:
        """A datagram arrives, now."""
        dropped = peer._drops.total()
        peer.receive(datagram, source, self.now)
        if peer._drops.total() == dropped:
            self.counted.add(datagram)
        self._perform(peer)

    def _carry(self, transmit: Transmit, source: Address) -> None:
        datagram = transmit.datagram
        if decode_notice(datagram) is None:
            self.recorded.append((datagram, source, transmit.destination))
            if self.nonces.setdefault(datagram[1:25], datagram) != datagram:
                self.wrong.append("a nonce was used twice")
        super()._carry(transmit, source)

    # What happens.

    def restart(self, name: str, *join: str) -> None:
        """A new process on the same disk, with the first secret in its settings."""
        self.kill(name)
        self.peer(name, join=[*map(where, join)], recovered=dict(self.disks[name]))

    def add(self, name: str, new: str) -> None:
        """An operator adds a secret at this member."""
        peer = self.peers[name]
        peer.keys.add(secret(new), self.now)
        self._perform(peer)

    def expel(self, name: str, new: str, *thieves: str) -> None:
        """An operator expels members at this one."""
        peer = self.peers[name]
        peer.keys.expel(thieves, secret(new), self.now)
        self._perform(peer)

    def forge_keys(self, name: str, new: str, version: int, gone: Collection[str]) -> None:
        """A thief makes a keyring of its own."""
        peer = self.peers[name]
        stay = {member_id(p._membership.me.key) for p in self.peers.values() if p.name not in gone}
        out = {
            Expulsion(member_id(c.key), c.epoch)
            for c in peer._membership.claims()
            if c.name in gone
        }
        ring = Keyring((secret(new),), version, stay=frozenset(stay), out=frozenset(out))
        peer.keys._take(ring.signed(peer._membership.identity), self.now)
        peer.keys._spread(self.now)
        self._perform(peer)

    def say(self, name: str, honest: Collection[str], limit: float = 20.0) -> None:
        """What a member says reaches all honest ones once."""
        text = f"{name} at {self.now}"
        self.peers[name].broadcast("said", text, self.now)
        self._perform(self.peers[name])
        self.go_on(limit, honest)
        for other in honest:
            if other != name and self.received(other, "said").count((name, text)) != 1:
                self.wrong.append(f"{other} did not hear {name} once")

    # What has to hold at the end.

    def look(self, honest: Collection[str], thieves: Collection[str], new: str) -> None:
        """Check that honest members are together, and thieves are out."""
        key = secret(new)
        for name in honest:
            peer, view = self.peers[name], self.views()[name]
            if key not in peer.keys.ring.secrets:
                self.wrong.append(f"{name} does not have the new secret")
            if lacks := [other for other in honest if view.get(other) != "alive"]:
                self.wrong.append(f"{name} was locked out by, or does not see, {lacks}")
            if found := [t for t in thieves if view.get(t) in ("alive", "suspect")]:
                self.wrong.append(f"{name} lists {found}")
        if any(key in self.peers[thief].keys.ring.secrets for thief in thieves):
            self.wrong.append("a thief has the new secret")
        if len({self.peers[name].keys.ring for name in honest}) > 1:
            self.wrong.append("the keyrings do not become one")


def one_thief(seed: int) -> list[str]:
    """m0 goes on from a snapshot. m3 is cut off with the thief m4, and restarts there with the
    first secret, while m0 throws the thief out. The thief brings in another process of its own, w.
    In every other history it also changes the secrets there, and expels m1, or all of the other
    side: only then m3 is lost, until its settings have the new secret.
    """
    honest = ["m0", "m1", "m2", "m3"]
    talk = History(seed, [*honest, "m4"])
    talk.go_on(5, honest)
    talk.cut(["m0", "m1", "m2"], ["m3", "m4", "w"])
    talk.peer("w", join=[where("m4")], recovered={})
    talk.go_on(5, honest)
    if seed % 2 == 0:
        talk.restart("m3", "m4", "m0")
        talk.go_on(3, honest)
    talk.expel("m0", "second", "m4")
    if seed % 2:
        gone = ["m0", "m1", "m2"] if seed % 4 == 1 else ["m1"]
        talk.forge_keys("m4", "third", 5, gone)
    talk.go_on(10, honest)
    talk.heal()
    talk.go_on(10, honest)
    talk.restart("m1", "m0")
    talk.go_on(10, honest)
    pairs = talk.peers["m0"]._channel.pairs._pairs.values()
    for pair in pairs:
        pair.sent += 5000
    talk.go_on(5, honest)
    for pair in pairs:  # its machine goes on from a snapshot of before
        pair.sent = max(0, pair.sent - 5020)
    stay = honest[:3] if seed % 4 == 1 else honest
    talk.go_on(60, honest)
    talk.say("m0", stay)
    talk.look(stay, ["m4", "w"], "second")
    return talk.wrong


def two_operators(seed: int) -> list[str]:
    """m3 is cut off with the thief m4 and its other process w; m5 is on the side of m0. What is
    done there, and here:

    0  m0 expels m4; m3, which has not heard of it, adds two secrets    2  both expel m4, m3 also w
    1  m0 expels m4; m3 expels m5                                      3  both add a secret
    """
    kind = seed % 4
    honest = ["m0", "m1", "m2", "m3", *(["m5"] if kind != 1 else [])]
    talk = History(seed, ["m0", "m1", "m2", "m3", "m4", "m5"])
    talk.cut(["m0", "m1", "m2", "m5"], ["m3", "m4", "w"])
    talk.peer("w", join=[where("m4")], recovered={})
    talk.go_on(10, honest)
    if kind == 3:
        talk.add("m0", "second")
    else:
        talk.expel("m0", "second", "m4")
    if kind in (0, 3):
        talk.add("m3", "third")
    else:
        talk.expel("m3", "third", *(["m5"] if kind == 1 else ["m4", "w"]))
    talk.go_on(2, honest)
    if kind == 0:
        talk.add("m3", "fourth")
    talk.go_on(10, honest)
    talk.heal()
    talk.go_on(10, honest)
    talk.restart("m1", "m0")
    talk.go_on(60, honest)
    if len({talk.peers[name].keys.ring for name in honest}) > 1:
        talk.wrong.append("the keyrings do not become one")
    talk.add("m2", "last")
    talk.go_on(10, honest)
    out = [name for name in talk.peers if name not in honest] if kind != 3 else []
    talk.look([*talk.peers] if kind == 3 else honest, out, "last")
    return talk.wrong
