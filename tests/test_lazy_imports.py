"""coterie works if the application makes all imports lazy."""

import subprocess
import sys

PROGRAM = """
from coterie import BlockingNode, Config

with BlockingNode(Config(name="a", bind="127.0.0.1:0")) as a:
    with BlockingNode(Config(name="b", bind="127.0.0.1:0", join=[str(a.address)])) as b:
        b.counter("visits").increment(3)
        b.sync(acks=2, timeout=30)
        print(a.counter("visits").value)
"""


def test_two_nodes_replicate_with_global_lazy_imports():
    command = [sys.executable, "-X", "lazy_imports=all", "-c", PROGRAM]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "3\n"
