"""Copies of shards: where they are, how they move, and what readers are told meanwhile."""

import msgpack

from coterie.crdt.keys import encode_key
from coterie.crdt.values import DELETED, unpack
from coterie.gossip import Timing
from coterie.gossip.sharding.coordinator import ABSENT_OR_FOUND
from coterie.gossip.sharding.placement import SHARDS, Placement, shard_of
from coterie.gossip.sharding.rebalancing import Shards
from tests.gossip.conversation import SECOND, Conversation, where


class Users:
    """The users of a conversation's peers, who read and write one map."""

    def __init__(self, size, *, disks=False, timing=None):
        self.talk = Conversation(timing=timing or Timing.local())
        for n in range(size):
            join = [where("n0")] if n else []
            self.talk.peer(f"n{n}", join=join, recovered={} if disks else None)
        self.talk.until(self.talk.settled, 30)

    def __getitem__(self, name):
        return self.talk.peers[name]

    def put(self, name, key, value, timeout=5.0):
        """What became of a write: None when it was acknowledged."""
        outcome = []
        full = encode_key(key)
        until = self.talk.now + round(timeout * SECOND)
        self[name].sharded.put(
            shard_of(full), full, value, 0, until, self.talk.now,
            lambda error, _: outcome.append(error),
        )  # fmt: skip
        self.settle(name)
        self.talk.until(lambda: outcome, timeout + 1)
        return outcome[0]

    def get(self, name, *keys, timeout=5.0):
        """The values that are found; `KeyError` for one that is out of reach."""
        outcome, full = [], [encode_key(key) for key in keys]
        until = self.talk.now + round(timeout * SECOND)
        asked = [(shard_of(key), key) for key in full]
        self[name].sharded.get(asked, until, self.talk.now, lambda found, _: outcome.append(found))
        self.settle(name)
        self.talk.until(lambda: outcome, timeout + 1)
        found = [outcome[0].get(each) for each in asked]
        for each in found:
            if each is None or (each.kind < ABSENT_OR_FOUND and each.value is None):
                raise KeyError(keys)
        return [None if each.value is None else unpack(each.value) for each in found]

    def settle(self, name):
        self[name]._settle(self.talk.now)
        self.talk._perform(self[name])

    def well(self):
        """Whether every shard is whole at its holders, and nowhere else."""
        running = [peer for peer in self.talk.peers.values() if peer.phase == "running"]
        for number in range(SHARDS):
            holders = running[0].shards.placement.holders(number)
            there = [p.name for p in running if number in p.shards.copies]
            whole = [
                p.name
                for p in running
                if number in p.shards.copies and p.shards.copies[number].whole
            ]
            if sorted(holders) != sorted(there) or sorted(there) != sorted(whole):
                return False
        return True


def test_all_read_what_one_has_written():
    users = Users(5)
    for n in range(40):
        assert users.put(f"n{n % 5}", f"k{n}", n) is None
    users.talk.until(users.well, 20)
    for n in range(5):
        assert users.get(f"n{n}", *[f"k{k}" for k in range(40)]) == [*range(40)]
    assert users.put("n1", "k3", DELETED) is None
    assert users.get("n4", "k3", "k4", "absent") == [None, 4, None]
    assert all(peer.readiness.ready for peer in users.talk.peers.values())


def filled(size, entries=60):
    """Members with entries of which each has enough copies."""
    users = Users(size)
    for n in range(entries):
        assert users.put(f"n{n % size}", f"k{n}", n) is None
    users.talk.until(users.well, 30)
    return users


def test_ten_that_join_at_once_take_their_part_and_nothing_is_missing_meanwhile():
    users = filled(4)
    for n in range(4, 14):
        users.talk.peer(f"n{n}", join=[where("n0")])
    for _ in range(10):
        users.talk.run(1)
        assert users.get("n1", *[f"k{k}" for k in range(60)]) == [*range(60)]
    users.talk.until(users.well, 60)
    assert users.get("n13", *[f"k{k}" for k in range(60)]) == [*range(60)]


def test_a_write_goes_to_another_member_while_a_holder_is_silent():
    users = filled(4, entries=1)
    first, silent, *_ = users["n0"].shards.placement.order(shard_of(encode_key("k")))
    users.talk.blocked = lambda a, b: where(silent) in (a, b)
    assert users.put(first, "k", 1, timeout=0.5) is None


def test_a_shard_of_any_size_moves_in_parts(monkeypatch):
    monkeypatch.setattr("coterie.crdt.shard.PART_BYTES", 0)
    monkeypatch.setattr("tests.gossip.sharding.test_rebalancing.shard_of", lambda _: 7)
    users = filled(2)
    for n in range(0, 60, 3):
        assert users.put("n0", f"k{n}", DELETED if n % 2 else -n) is None
    users.talk.peer("n2", join=[where("n0")])
    users.talk.until(users.well, 120)
    users.talk.until(lambda: len(users["n2"].shards.placement.parts) == 3, 10)
    users.talk.kill("n0")
    copies = users["n2"].shards.copies
    users.talk.until(lambda: 7 in copies and copies[7].whole, 120)
    users.talk.kill("n1")
    left = [n if n % 3 else None if n % 2 else -n for n in range(60)]
    assert users.get("n2", *[f"k{n}" for n in range(60)]) == left


def test_a_member_that_is_killed_while_it_takes_over_data_loses_none():
    users = filled(4)
    users.talk.kill("n3")
    users.talk.until(lambda: not users["n0"].shards.placement.lacking(), 30)
    users.talk.peer("n4", join=[where("n0")])
    users.talk.until(lambda: any(copy.whole for copy in users["n4"].shards.copies.values()), 30)
    users.talk.kill("n4")
    users.talk.until(users.well, 60)
    assert users.get("n2", *[f"k{k}" for k in range(60)]) == [*range(60)]


def test_two_that_are_restarted_in_quick_succession_keep_what_is_on_their_disks():
    users = Users(4, disks=True)
    for n in range(60):
        assert users.put("n0", f"k{n}", n) is None
    users.talk.until(users.well, 30)
    for name in ("n1", "n2"):
        users.talk.kill(name)
        users.talk.run(0.5)
        users.talk.peer(name, join=[where("n0")], recovered=dict(users.talk.disks[name]))
    users.talk.until(users.well, 60)
    assert users.get("n3", *[f"k{k}" for k in range(60)]) == [*range(60)]


def test_an_old_disk_that_returns_after_deletes_brings_nothing_back():
    users = Users(4, disks=True)
    for n in range(60):
        assert users.put("n0", f"k{n}", n) is None
    users.talk.until(users.well, 30)
    users.talk.kill("n3")
    old = dict(users.talk.disks["n3"])
    for n in range(60):
        assert users.put("n0", f"k{n}", DELETED) is None
    users.talk.run(60)
    users.talk.peer("n3", join=[where("n0")], recovered=old)
    users.talk.until(users.well, 60)
    for name in ("n0", "n3"):
        assert users.get(name, *[f"k{k}" for k in range(60)]) == [None] * 60


def test_two_that_take_each_other_for_the_holder_keep_their_copies(monkeypatch):
    users = filled(2, entries=10)
    other = {id(users[a].shards.placement): b for a, b in (("n0", "n1"), ("n1", "n0"))}
    monkeypatch.setattr(Placement, "holders", lambda self, _: [other[id(self)]])
    monkeypatch.setattr(Placement, "held_by", lambda *_: 0)
    for name in ("n0", "n1"):  # both ask before either answers
        users[name].shards._begin_round(users.talk.now)
    for name in ("n0", "n1"):
        users.settle(name)
    users.talk.run(1)
    assert {*users["n0"].shards.copies, *users["n1"].shards.copies} == {*range(SHARDS)}


def test_a_copy_that_changed_after_the_question_is_kept(monkeypatch):
    users = filled(2, entries=10)
    monkeypatch.setattr(Placement, "holders", lambda *_: ["n1"])
    monkeypatch.setattr(Placement, "held_by", lambda *_: 0)
    shards, key = users["n0"].shards, encode_key("late")
    shards._begin_round(users.talk.now)
    shards.copies[5].shard.write(key, 1, users.talk.now)
    shards.changed(5, [key])
    users.settle("n0")
    users.talk.run(0.1)
    assert set(shards.copies) == {5}


JUNK = [
    b"", b"\xc1", msgpack.packb(5), *map(msgpack.packb, (
        [], [0], [99], ["x"], [1], [1, [1], []], [1, [5000], [b""]], [1, [1], [b"x"]], [1, 5, 5],
        [2, [-1], [b""]], [3, [[0, b"x"]]], [3, [5]], [4, 0, b"", b"", 0, 0, 0], [4], [5, 0, b"x"],
        [4, 0, "k", b"\xc1", 0, 2**62, 1], [5, "0", b""], [6, [[0, 1]], [[]]], [6, 1, 1], [7, [[]]],
    )),
]  # fmt: skip


def test_malformed_calls_are_counted_and_dropped():
    users = Users(2)
    assert users.put("n0", "k", 1) is None
    users.talk.until(users.well, 20)
    caller, other = users["n0"], users["n1"]
    before = other.statistics().dropped.get("malformed", 0)
    for body in JUNK:
        to = caller._membership.get("n1")
        until = users.talk.now + SECOND
        caller._calls.call(to, 2, body, until, users.talk.now, lambda *_: None)
        users.settle("n0")
    users.talk.run(3)
    assert other.statistics().dropped["malformed"] - before >= len(JUNK) - 3
    assert users.get("n1", "k") == [1]
    assert users.well()


def test_two_seconds_after_a_failure_copies_are_lacking_until_they_are_replaced():
    """Also where it takes longer until a suspect counts as failed."""
    for victim in ("n1", "n2", "n3"):
        users = Users(4)
        assert users.put("n0", "k", 1) is None
        users.talk.until(users.well, 20)
        users.talk.kill(victim)
        users.talk.run(2)
        assert users["n0"].shards.view().lacking > 0
        assert not users["n0"].shards.have_copies()
        users.talk.until(users["n0"].shards.have_copies, 20)
        assert users["n0"].shards.view().lacking == 0


def test_lost_copies_are_replaced_at_once():
    """Nobody waits for a process whose host says that it is gone, however long for a silent one."""
    users = Users(5, timing=Timing.lan())
    users.talk.refuses = True
    assert users.put("n0", "k", 1) is None
    users.talk.until(users.well, 20)
    users.talk.kill("n2")
    users.talk.run(2)
    assert users["n0"].shards.view().lacking > 0
    users.talk.until(users.well, 10)


def test_malformed_replies_do_not_stop_a_member():
    users = Users(3)
    assert users.put("n0", "k", 1) is None
    users.talk.until(users.well, 20)
    replies = iter(JUNK * 1000)
    own = users["n1"]._calls.handlers[2]
    users["n1"]._calls.handlers[2] = lambda *call: call[3](next(replies), call[4])
    for n in range(20):
        users.put("n0", f"k{n}", n, timeout=3)
    users.talk.run(10)
    users["n1"]._calls.handlers[2] = own
    users.talk.run(10)
    for n in range(20):
        assert users.put("n2", f"k{n}", n) is None
    users.talk.until(users.well, 60)


def test_copies_that_wait_for_a_missing_member_ask_ever_more_seldom(monkeypatch):
    users = Users(3, disks=True)
    assert users.put("n0", "k", 1) is None
    users.talk.until(users.well, 30)
    for name in ("n0", "n1", "n2"):
        users.talk.kill(name)
    for name in ("n0", "n1"):
        disk = dict(users.talk.disks[name])
        users.talk.peer(name, join=[where("n0")], recovered=disk)
    users.talk.run(40)
    assert users["n0"].shards.placement.lacking()
    calls, ask = [], Shards.ask
    monkeypatch.setattr(Shards, "ask", lambda *call: (calls.append(call), ask(*call)))
    users.talk.run(60)
    assert len(calls) <= 6
    users.talk.peer("n2", join=[where("n0")], recovered=dict(users.talk.disks["n2"]))
    users.talk.until(users.well, 10)
    assert users.get("n0", "k", "absent") == [1, None]
