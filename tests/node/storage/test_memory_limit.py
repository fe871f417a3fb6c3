"""`memory_limit` counts the memory that the live entries take."""

import re
import tracemalloc

import pytest

from coterie import BlockingNode
from coterie.crdt.core.errors import StoreFull
from tests.node.threaded_nodes import config
from tests.waiting import until

LIMIT = 3 * 2**20


def fill(write):
    """Call `write` with increasing numbers until the node is full, and return how often."""
    for number in range(100_000):
        try:
            write(number)
        except StoreFull:
            return number
    pytest.fail("the node has accepted every write")


@pytest.mark.parametrize(
    "value",
    [
        lambda number: f"{number:010}",
        lambda number: f"{number:010}" * 2000,
        lambda number: f"{number} привет" * 500,
        lambda number: {"text": f"{number:010}" * 500 + "🙂"},
        lambda number: {f"{number} {key} 🙂" + "x" * 400: 1 for key in range(10)},
        lambda number: [{"text": f"{number} {line}" + "x" * 270} for line in range(20)],
    ],
    ids=["small", "large", "Cyrillic", "emoji", "long keys", "many dicts"],
)
def test_full_node_has_grown_by_about_its_limit(value):
    with BlockingNode(config("a", memory_limit=LIMIT)) as node:
        entries = node.map("tokens")
        tracemalloc.start()
        try:
            fill(lambda number: entries.put(f"token:{number:014}", value(number)))
            growth, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert LIMIT / 1.5 < growth < LIMIT * 1.5


def test_tombstones_do_not_count(tmp_path):
    with BlockingNode(config("a", memory_limit="1MiB")) as node:
        # The members keep their tombstones for a directory that is absent.
        with BlockingNode(config("b", node, data_dir=tmp_path)) as other:
            other.wait_ready(timeout=30)
        entries = node.map("m")
        count = fill(lambda number: entries.put(f"old {number}", 1))
        entries.clear()
        node.digest()
        assert fill(lambda number: entries.put(f"new {number}", 1)) > 0.95 * count


def test_member_that_restarts_over_its_limit_serves_its_data_and_names_a_limit(tmp_path, caplog):
    content = dict.fromkeys(map(str, range(5000)), 1)
    with BlockingNode(config("a", data_dir=tmp_path)) as node:
        node.map("m").update(content)
    with BlockingNode(config("a", data_dir=tmp_path, memory_limit="1MiB")) as node:
        until(lambda: "raise it to at least" in caplog.text)
        assert node.map("m").value == content
        with pytest.raises(StoreFull):
            node.map("m")["new"] = 1
    (needed,) = re.findall(r"raise it to at least (\w+)", caplog.text)
    caplog.clear()
    with BlockingNode(config("a", data_dir=tmp_path, memory_limit=needed)) as node:
        node.digest()
        node.map("m")["new"] = 1
    assert "raise it" not in caplog.text
