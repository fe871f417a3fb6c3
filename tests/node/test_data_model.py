"""Random deletes, deadlines, erasures and restores, compared with a dictionary.

The members converge after each step, so the dictionary predicts every read and every watch.
Deadlines pass only in the step `wait`. A standby must agree too after each refresh from a backup.
"""

from contextlib import suppress
from copy import deepcopy
from random import Random

import pytest
import trio

from coterie.node import ElementAdded, ElementRemoved, EntryDeleted, EntryPut, Snapshot
from coterie.sim.app import SimulatedCluster, run
from tests.marks import few_seeds

NAMES = ["cart", "carts", "visits"]
KINDS = ["map", "set", "ormap", "register", "mvregister", "flag", "counter", "counter", "bounded"]
STEPS = {
    "write": 6,
    "expire": 4,
    "refresh": 4,
    "wait": 2,
    "extend": 2,
    "replace": 2,
    "delete": 1,
    "drop": 1,
    "erase": 1,
    "restore": 1,
    "undelete": 1,
}
ROUND_SECONDS = 40


def read(node):
    return {name: getattr(node, kind)(name).value for name, kind in node.names().items()}


class Mirror:
    """The values of a member according to its watch."""

    def __init__(self, node):
        self.watch = node.watch()
        self.values = {}

    def collection(self, name, kind):
        if not isinstance(self.values.get(name), kind):
            self.values[name] = kind()
        return self.values[name]

    def read(self):
        while not self.watch.caught_up:
            match event := self.watch.poll():
                case Snapshot():
                    assert not event.values
                case EntryPut():
                    self.collection(event.name, dict)[event.key] = event.value
                case EntryDeleted():
                    self.collection(event.name, dict).pop(event.key, None)
                case ElementAdded():
                    self.collection(event.name, set).add(event.element)
                case ElementRemoved():
                    self.collection(event.name, set).discard(event.element)
                case _:
                    self.values[event.name] = deepcopy(event.value)
        return {name: value for name, value in self.values.items() if value}


class History:
    """Applies each step to a member and to the model, which is `values` and `deadlines`."""

    def __init__(self, random, primary, standby, directory):
        self.random = random
        self.primary = primary
        self.standby = standby
        self.directory = directory
        self.mirrors = {c[name]: Mirror(c[name]) for c in (primary, standby) for name in c.names}
        self.values = {}
        self.deadlines = {}
        self.backups = []
        self.round_end = trio.current_time() + ROUND_SECONDS

    async def write(self, node, name):
        kind = node.names().get(name) or self.random.choice(KINDS)
        value = getattr(node, kind)(name)
        key = self.random.choice("abc")
        number = self.random.randrange(1, 1000)
        match kind:
            case "map":
                value[key] = number
                self.values.setdefault(name, {})[key] = number
            case "set":
                value.add(key)
                self.values.setdefault(name, set()).add(key)
            case "ormap":
                value.counter(key).increment(number)
                fields = self.values.setdefault(name, {})
                fields[key] = fields.get(key, 0) + number
            case "register" | "mvregister":
                value.set(number)
                self.values[name] = number if kind == "register" else [number]
            case "flag":
                value.enable()
                self.values[name] = True
            case _:
                value.increment(number)
                self.values[name] = self.values.get(name, 0) + number

    async def delete(self, node, name):
        if isinstance(entries := self.values.get(name), dict) and len(entries) > 1:
            key, _ = entries.popitem()
            getattr(node, node.names()[name])(name).delete(key)

    async def drop(self, node, name):
        with suppress(KeyError):
            node.drop(name)
        self.forget(name)

    async def replace(self, node, name):
        await self.drop(node, name)
        await self.write(node, name)

    async def erase(self, node, name):
        assert (await node.erase(name)).complete
        self.forget(name)

    async def expire(self, node, name, choices=(None, 0, 0, 1, 2)):
        if name not in self.values:
            await self.write(node, name)
        rounds = self.random.choice(choices)
        if rounds is None:
            node.expire(name, None)
            self.deadlines.pop(name, None)
        else:
            self.deadlines[name] = self.round_end + rounds * ROUND_SECONDS
            node.expire(name, self.deadlines[name] - trio.current_time())

    async def extend(self, node, name):
        """Extend or cancel a deadline, and tell the standby only after the old deadline."""
        await self.expire(node, name, [0])
        await self.refresh(node, name)
        outdated = self.backups[-1]
        await self.expire(node, name, [None, 1])
        await self.wait(node, name)
        await node.restore(outdated)
        await self.refresh(node, name)

    async def wait(self, node, name):
        """Let the next deadlines pass, and continue before or after the data has been removed."""
        await trio.sleep_until(self.round_end + self.random.choice([0.01, 15]))
        self.round_end += ROUND_SECONDS
        for expired, deadline in list(self.deadlines.items()):
            if deadline < trio.current_time():
                self.forget(expired)

    async def refresh(self, node, name):
        only = [name] if name in self.values and self.random.random() < 0.3 else None
        path = await self.back_up(node)
        report = await self.pick(self.standby).restore(path, only=only, report=True)
        assert not report.problems
        await self.check(self.standby, only or NAMES)

    async def restore(self, node, name):
        """Merge an earlier backup, which must change nothing."""
        if self.backups:
            await node.restore(self.random.choice(self.backups))

    async def undelete(self, node, name):
        if name in self.values:
            path = await self.back_up(node)
            node.drop(name)
            await node.restore(path, only=[name], undelete=True)

    async def back_up(self, node):
        self.backups.append(self.directory / str(len(self.backups)))
        await node.backup(self.backups[-1])
        return self.backups[-1]

    def forget(self, name):
        self.values.pop(name, None)
        self.deadlines.pop(name, None)

    def pick(self, cluster):
        return cluster[self.random.choice(cluster.names)]

    async def check(self, cluster, names):
        await cluster.converged(timeout=30)
        for member in cluster.names:
            node = cluster[member]
            for name in names:
                assert read(node).get(name) == self.values.get(name), f"value of {name}"
                assert self.mirrors[node].read().get(name) == self.values.get(name), (
                    f"watch of {name}"
                )
                ttl = node.ttl(name)
                deadline = ttl and pytest.approx(trio.current_time() + ttl, abs=0.1)
                assert deadline == self.deadlines.get(name), f"deadline of {name}"


async def play(seed, directory):
    random = Random(seed)
    names = NAMES[: random.randint(1, len(NAMES))]
    async with SimulatedCluster(2, seed=1) as primary, SimulatedCluster(2, seed=2) as standby:
        history = History(random, primary, standby, directory)
        await history.check(primary, names)
        await history.check(standby, names)
        for step in random.choices(list(STEPS), list(STEPS.values()), k=30):
            node = history.pick(primary)
            name = random.choice(names)
            if history.round_end - trio.current_time() < 10:
                await history.wait(node, name)
            print(step, node.name, name)
            await getattr(history, step)(node, name)
            await history.check(primary, names)


@pytest.mark.parametrize("seed", few_seeds(range(40), 2))
def test_members_and_watches_agree_with_the_model(seed, tmp_path):
    run(play, seed, tmp_path, seed=seed)
