"""An agent keeps serving one worker while another works on a whole large cache."""

import sys

import pytest

from tests.marks import linux_only

ENTRIES = 200_000

MAX_STALL_SECONDS = 0.1

OPEN = """
from coterie.adapters.django import CoterieCache
large = CoterieCache("large", {"OPTIONS": {"MAX_ENTRIES": %d}})
def store(first, count):
    for start in range(first, first + count, 100):
        large.set_many({f"key-{n}": bytes(350) for n in range(start, start + 100)}, 3600)
None
"""

# The clock is the CPU time of the agent, which the load of the host does not inflate.
PROBE = """
from coterie.bench.agents import cpu_seconds
def longest_stall(pid):
    stalls = []
    while not Path("done").exists():
        before = cpu_seconds(pid)
        assert cache().get("missing") is None
        stalls.append(cpu_seconds(pid) - before)
        time.sleep(0.002)
    return max(stalls)
None
"""


@linux_only
@pytest.mark.long
@pytest.mark.timeout(900)
def test_reads_do_not_wait_for_operations_on_a_large_cache(host):
    writer, reader = host.start_worker(data_dir="data"), host.start_worker(data_dir="data")
    writer(OPEN % ENTRIES)
    writer(f"store(0, {ENTRIES})")
    reader(PROBE)
    backup = [sys.executable, "-m", "coterie", "--application", host.application, "backup", "file"]
    actions = {
        "backup": lambda: host.spawn(*backup).wait() == 0,
        "delete_pattern": lambda: writer("large.delete_pattern('*77')") == ENTRIES // 100,
        "eviction": lambda: writer(f"store({ENTRIES}, 5000) or large.get('key-0')") is None,
        "clear": lambda: writer("large.clear() or large.keys('*')") == [],
    }
    done, stalls = host.directory / "done", {}
    for name, action in actions.items():
        reader.send(f"longest_stall({host.agent.pid})")
        assert action(), name
        done.touch()
        stalls[name] = reader.receive()
        done.unlink()
    assert max(stalls.values()) < MAX_STALL_SECONDS, stalls
