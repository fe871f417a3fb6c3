"""A plain script whose processes share a step counter.

    python examples/script.py

Start the script in several terminals.
"""

import time

from coterie import BlockingNode, Config

with BlockingNode(Config.local("script-example")) as node:
    for _ in range(60):
        node.counter("steps").increment()
        alive = [member.name for member in node.members() if member.state == "alive"]
        print(f"{node.name}: {node.counter('steps').value} steps by {', '.join(alive)}", flush=True)
        time.sleep(1)
