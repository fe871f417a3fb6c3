"""Random runs of real members with sharded maps: their users, an adversary, and what was promised.

Random plans of the simulator have sharded maps too. Here most members have no disk, there can be
more than two copies, and members join that never were there.

The adversary has two ways. In odd seeds it keeps to what users are told, and to nothing else: all
members reach each other, and fewer than `copies` fail before no copy lacks any more. In even seeds
it also cuts and stops members, and ends one after the other, but never takes the last copy of a
write itself: if one is lost, the protocol has lost it.

    python -m tests.gossip.sharding.adversary 0:100 [COPIES]
"""

import sys
from collections import Counter
from dataclasses import dataclass
from heapq import heappop, heappush
from random import Random

from coterie.crdt.context import CausalContext
from coterie.crdt.keys import encode_key
from coterie.crdt.values import DELETED, unpack
from coterie.gossip import Timing
from coterie.gossip.sharding.coordinator import ABSENT_OR_FOUND, OWN
from coterie.gossip.sharding.placement import SHARDS, shard_of
from tests.gossip.conversation import SECOND, Conversation, where

KEYS = [f"key {n}" for n in range(36)]
SETTLED = 2.0
"""A failure counts for so many seconds at least, and until no copy lacks: it is noticed first."""
SPREAD = 5.0
"""After so many seconds together, all find what was acknowledged before."""


@dataclass(eq=False)
class Operation:
    """A put or a delete."""

    number: int
    key: str
    by: str
    began: float
    deletes: bool
    ended: float | None = None
    dot: tuple | None = None

    def __str__(self):
        what = "delete" if self.deletes else "put"
        return f"{what} {self.number} of {self.key} by {self.by} ({self.began:.2f} to {self.ended})"


class Standing(Conversation):
    """Members may also stand still for a while."""

    def __init__(self, **options):
        super().__init__(**options)
        self.resumes = {}

    def _step(self):
        at, count, address, what, source = self._agenda[0]
        resumes = self.resumes.get(address, 0)
        if at < resumes:
            heappop(self._agenda)
            heappush(self._agenda, (resumes, count, address, what, source))
        else:
            super()._step()


class World:
    def __init__(self, seed, copies=2, size=None):
        self.random, self.copies = Random(seed), copies
        self.talk = Standing(seed=seed, timing=Timing.local())
        self.zones = self.random.choice([1, 1, 2, 3])
        self.disk, self.gone, self.groups = {}, set(), {}
        self.operations, self.acked, self.problems, self.did = [], {}, [], Counter()
        self.crashes = []
        self.blind = bool(seed % 2)
        self.kinds = {"join": 2, "leave": 2}
        if self.random.random() < 0.7:
            self.kinds |= {"crash": 6, "restart": 6}
        if not self.blind:
            self.kinds |= {"cut": 2, "cut off": 2, "heal": 4, "stand still": 2}
        self.calm = 0.0
        for _ in range(size or copies + 4):
            self.join()
        self.talk.until(self.talk.settled, 60)
        for peer in self.up():
            peer.shards.use(self.talk.now)
            peer._settle(self.talk.now)
            self.talk._perform(peer)
        self.talk.until(lambda: self.lacking() == 0, 60)
        self.talk.loss = self.random.choice([0, 0.02, 0.1])

    @property
    def now(self):
        return self.talk.now / SECOND

    def up(self):
        return [peer for peer in self.talk.peers.values() if peer.phase == "running"]

    def join(self):
        name = f"m{len(self.disk)}"
        self.disk[name] = self.random.random() < 0.4
        self.boot(name)

    def boot(self, name):
        others = [p.address for p in self.up()]
        self.talk.disks.setdefault(name, {})
        recovered = dict(self.talk.disks[name]) if self.disk[name] else None
        number = int(name[1:])
        peer = self.talk.peer(
            name, join=others[:3], recovered=recovered, tags={"zone": str(number % self.zones)}
        )
        peer.shards.settings = self.copies, 1.0

    def end(self, name):
        self.crashes.append(self.now)
        self.talk.kill(name)

    def lacking(self):
        """The shards of which a holder has no whole copy, by the view of each running member."""
        return max((peer.shards.placement.lacking().bit_count() for peer in self.up()), default=0)

    # The adversary.

    def holds(self, peer, operation):
        copy = peer.shards.copies.get(shard_of(encode_key(operation.key)))
        replica, counter = operation.dot
        return copy is not None and copy.shard.has(CausalContext([(replica, counter, counter)]))

    def may_end(self, peer):
        if len(self.up()) <= self.copies:
            return False
        if self.blind:
            if self.crashes and self.now - self.crashes[-1] > SETTLED and self.lacking() == 0:
                self.crashes = []
            return len(self.crashes) < self.copies - 1
        recent = sum(self.now - at < 1.0 for at in self.crashes)
        others = [other for other in self.talk.peers.values() if other is not peer]
        return recent < self.copies - 1 and all(
            any(self.holds(other, operation) for other in others)
            for operation in self.acked.values()
        )

    def harm(self):
        self.tell_of_gone()
        random, up = self.random, self.up()
        (what,) = random.choices([*self.kinds], [*self.kinds.values()])
        down = [name for name in self.disk if name not in self.talk.peers and name not in self.gone]
        if what == "crash" and self.may_end(peer := random.choice(up)):
            self.end(peer.name)
        elif what == "restart" and down:
            self.boot(random.choice(down))
        elif what == "join" and len(up) < 10:
            self.join()
        elif what == "leave" and (most := len(up) - self.copies - 1) > 0:
            for peer in random.sample(up, min(len(up), random.randint(1, most))):
                peer.leave(self.talk.now, handover=600 * SECOND)
                self.talk._perform(peer)
                self.gone.add(peer.name)
        elif what == "cut":
            self.groups = {name: random.randint(0, 1) for name in self.disk}
            self.cut()
        elif what == "cut off":
            self.groups[random.choice(up).name] = 2
            self.cut()
        elif what == "heal":
            self.groups = {}
            self.cut()
        elif what == "stand still":
            peer = random.choice(up)
            seconds = random.uniform(0.5, 12)
            self.talk.resumes[peer.address] = self.talk.now + round(seconds * SECOND)
            self.calm = max(self.calm, self.now + seconds)
        else:
            return
        self.did[what] += 1

    def tell_of_gone(self):
        """Operators say that members have left for good, if these could tell nobody themselves."""
        over = [name for name in self.gone if self.talk.peers[name].phase == "left"]
        for peer in self.up():
            for name in over:
                known = next((m for m in peer.members() if m.name == name), None)
                if known is not None and known.state == "failed":
                    peer.force_leave(name, self.talk.now)
                    self.talk._perform(peer)

    def cut(self):
        at = {where(name): group for name, group in self.groups.items()}
        self.talk.blocked = lambda a, b: at.get(a, 0) != at.get(b, 0)
        self.calm = max(self.calm, self.now)

    # Users.

    def use(self):
        peer, key = self.random.choice(self.up()), self.random.choice(KEYS)
        if self.random.random() < 0.5:
            deletes = self.random.random() < 0.3
            operation = Operation(len(self.operations), key, peer.name, self.now, deletes)
            self.operations.append(operation)
            self.put(peer, operation)
        else:
            self.get(peer, key)

    def put(self, peer, operation):
        key = encode_key(operation.key)
        shard = shard_of(key)

        def done(error, now):
            self.did["unconfirmed" if error else "writes"] += 1
            if error is None:
                operation.ended = now / SECOND
                operation.dot = [*peer.sharded._own[shard]][-1]
                last = self.acked.get(operation.key)
                if last is None or operation.began > last.began:
                    self.acked[operation.key] = operation

        value = DELETED if operation.deletes else operation.number
        until = self.talk.now + 10 * SECOND
        peer.sharded.put(shard, key, value, 0, until, self.talk.now, done)
        peer._settle(self.talk.now)
        self.talk._perform(peer)

    def get(self, peer, key, check=None):
        full = encode_key(key)
        each = shard_of(full), full
        mine = [o for o in self.operations if (o.key, o.by) == (key, peer.name) and o.ended]
        mine = [o for o in mine if o.dot in peer.sharded._own.get(each[0], ())][-1:]
        known, began = self.known(key), self.now

        def done(found, now):
            self.did["reads"] += 1
            one = found.get(each)
            if one is None or (one.kind < ABSENT_OR_FOUND and one.value is None):
                self.did["out of reach"] += 1
                if check is not None:
                    self.problems.append(
                        f"{now / SECOND:.2f}: {key} is out of reach of {peer.name}"
                    )
                return
            number = None if one.value is None else unpack(one.value)
            if check is not None and self.is_older(key, number, check):
                self.problems.append(f"{peer.name} reads {number} after {check}")
            if one.kind == OWN and mine and self.is_older(key, number, mine[0]):
                self.problems.append(f"{now / SECOND:.2f}: own {mine[0]} was followed by {number}")
            deleted = any(o.key == key and o.deletes for o in self.operations)
            if known is not None and number is None and not deleted and self.calm <= began:
                self.problems.append(f"{now / SECOND:.2f}: {peer.name} does not find {known}")

        peer.sharded.get([each], self.talk.now + 5 * SECOND, self.talk.now, done)
        peer._settle(self.talk.now)
        self.talk._perform(peer)

    def known(self, key):
        """A put that nobody has deleted, and that all have to find."""
        if any(self.groups.values()) or self.now - self.calm < SPREAD:
            return None
        old = [o for o in self.operations if o.key == key and o.ended is not None]
        old = [o for o in old if o.ended < self.now - SPREAD]
        return old[0] if old and not any(o.deletes for o in old) else None

    def is_older(self, key, number, last):
        """Whether what was read is from before an operation. Concurrent ones may win."""
        found = (
            [o for o in self.operations if o.key == key and o.deletes]
            if number is None
            else [self.operations[number]]
        )
        return all(o is not last and o.ended is not None and o.ended < last.began for o in found)

    # The end.

    def finish(self):
        """All is quiet: whole copies at the holders, all the same, and nowhere else."""
        self.groups, self.talk.loss, self.talk.resumes = {}, 0, {}
        self.cut()
        for name in self.disk:
            if name not in self.talk.peers and name not in self.gone:
                self.boot(name)
        for _ in range(4):
            self.talk.run(10)
            self.tell_of_gone()
        up = self.up()
        for number in range(SHARDS):
            holders = sorted(up[0].shards.placement.holders(number))
            copies = {p.name: p.shards.copies[number] for p in up if number in p.shards.copies}
            if sorted(copies) != holders or not all(copy.whole for copy in copies.values()):
                there = {name: copy.whole for name, copy in copies.items()}
                self.problems.append(f"shard {number} is at {there}, and should be at {holders}")
                break
            if len({copy.shard.summary() for copy in copies.values()}) > 1:
                self.problems.append(f"the copies of shard {number} differ")
                break
        for peer in up:
            for key, last in self.acked.items():
                self.get(peer, key, last)
        self.talk.run(6)


def play(seed, copies=2, seconds=60):
    world = World(seed, copies)
    end = world.now + seconds
    while world.now < end and not world.problems:
        for _ in range(world.random.randint(1, 4)):
            world.use()
        world.talk.run(world.random.uniform(0.02, 0.4))
        if world.random.random() < 0.15:
            world.harm()
    if not world.problems:
        world.finish()
    return world


if __name__ == "__main__":
    first, last = map(int, sys.argv[1].split(":"))
    copies, did, failed = int(sys.argv[2]) if len(sys.argv) > 2 else 2, Counter(), 0
    for seed in range(first, last):
        world = play(seed, copies)
        did += world.did
        failed += bool(world.problems)
        for problem in world.problems[:2]:
            print(f"seed {seed}: {problem}", flush=True)
    print(f"{last - first} runs with {copies} copies, {failed} failed: {dict(did)}")
