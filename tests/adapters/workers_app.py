"""The application for `test_killed_workers.py`. Each request hits both kinds of rate limit."""

import json
import os
import socket

from coterie import BlockingNode, Config

NAME = socket.gethostname()
NAMES = [NAME, *(f"{NAME}-{number}" for number in range(2, 5))]

node = BlockingNode(Config.local(os.environ["APPLICATION"], expected=NAMES)).start()
exact = node.exact_limiter("exact", rate=40, per=2.0)
near = node.limiter("near", rate=300, per=24 * 3600)


def application(environ, start_response):
    """Respond with the decision of each limiter."""
    window = exact.reset_at()
    admitted = exact.hit()
    # If the window changed during the hit, the hit cannot be attributed to either window.
    same = window == exact.reset_at()
    body = {"window": window if same else None, "exact": admitted, "near": near.hit()}
    start_response("200 OK", [("Content-Type", "application/json")])
    return [json.dumps(body | {"pid": os.getpid()}).encode()]
