"""Sharded maps under load on real processes, which are killed and replaced."""

import time
from contextlib import ExitStack

import pytest

from coterie.bench.sharded import MAP, Member, put_some, wait_until_replicated

SIZE = 8


def write(node, first, seconds):
    """Write entries for `seconds` seconds, and return the number after the last acknowledged
    entry.
    """
    entries, end, number = node.sharded(MAP), time.monotonic() + seconds, first
    while time.monotonic() < end:
        entries.put(f"{node.name} {number}", number, timeout=20)
        number += 1
    return number


def lost(node, name, number):
    """Return the keys that are missing among the first `number` entries that the member `name`
    wrote.
    """
    entries, missing = node.sharded(MAP), []
    for first in range(0, number, 100):
        keys = {f"{name} {each}": each for each in range(first, min(number, first + 100))}
        found = entries.get_many(keys, timeout=20)
        missing += [key for key, value in keys.items() if found.get(key) != value]
    return missing


def leave(node):
    node.leave()


@pytest.mark.long
@pytest.mark.timeout(1500)
@pytest.mark.parametrize("kills", [1, 60])
def test_acknowledged_writes_survive_kills_and_replacement(kills):
    with ExitStack() as stack:

        def start(*join):
            started.append(Member(len(started), *join))
            stack.callback(started[-1].process.kill)
            return started[-1]

        started = []
        members = [start()]
        members += [start(members[0].address) for _ in range(SIZE - 1)]
        writers = members[:2]
        written = dict.fromkeys(writers, 0)
        for _ in range(kills):
            for member in members:
                member.call(wait_until_replicated, SIZE)
            # The documented guarantee requires this much time between failures.
            time.sleep(2)
            for writer in writers:
                writer.submit(write, written[writer], 4 if kills == 1 else 8)
            members.pop(2).process.kill()
            members.append(start(writers[0].address))
            for writer in writers:
                written[writer] = writer.result()
        for old in [*members]:
            new = start(next(each for each in members if each is not old).address)
            members = [*(each for each in members if each is not old), new]
            for member in (old, *members):
                member.call(wait_until_replicated, SIZE + 1)
            old.call(leave)
            old.process.kill()
            if kills == 1 and old is writers[1]:
                break
        for at, writer in enumerate(writers):
            assert written[writer] > 10
            assert members[-1].call(lost, f"p{at}", written[writer]) == []


def write_while_ready(node, seconds):
    """Write entries for `seconds` seconds, and return their number. Fail if `node` is not ready."""
    entries, end, number = node.sharded(MAP), time.monotonic() + seconds, 0
    while time.monotonic() < end:
        assert node.readiness.ready, node.readiness.reason
        entries.put(f"{node.name} {number}", number, timeout=20)
        number += 1
    return number


def test_losing_one_of_three_hosts_costs_no_readiness_and_no_entry(tmp_path):
    with ExitStack() as stack:
        members = []
        for number in range(6):
            join = [members[0].address] if members else []
            settings = {"tags": {"host": f"h{number // 2}"}, "data_dir": tmp_path / str(number)}
            members.append(Member(number, *join, **settings))
            stack.callback(members[-1].process.kill)
        members[0].call(put_some, 0, 1, 1)
        for member in members:
            member.call(wait_until_replicated, 6)
        survivors, victims = members[:4], members[4:]
        for member in survivors:
            member.submit(write_while_ready, 10)
        # The victims write for a shorter time, so they are killed while the survivors write.
        for member in victims:
            member.submit(write_while_ready, 2)
        written = [member.result() for member in victims]
        for member in victims:
            member.process.kill()
        written = [member.result() for member in survivors] + written
        for number, count in enumerate(written):
            assert count > 10
            assert survivors[-1].call(lost, f"p{number}", count) == []
