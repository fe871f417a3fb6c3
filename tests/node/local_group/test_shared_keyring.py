"""A new worker inherits the current keyring from the running processes of its application."""

import os
import subprocess
import sys

import pytest

from coterie import BlockingNode, Config
from coterie.node.configuration.key_derivation import new_secret
from coterie.node.local_group.runtime_dirs import group_directories


def test_additional_worker_inherits_the_keyring(application):
    settings = Config.local(application, secret=new_secret())
    with BlockingNode(settings) as first:
        (old,) = first.keys.list()
        new_id = first.keys.add(new_secret())
        first.keys.remove(old.id, force=True)
        with BlockingNode(settings) as second:
            second.wait_ready(timeout=20)
            assert [(each.id, len(each.members)) for each in second.keys.list()] == [(new_id, 2)]
        other = Config.local(application, secret=new_secret(), ready_timeout=0)
        with BlockingNode(other) as stranger:
            assert stranger.keys.list()[0].id != new_id
    assert not [path for each in group_directories(application) for path in each.glob("keyring*")]


FORK_AFTER_ROTATION = """
import os
from coterie import BlockingNode, Config
from coterie.node.configuration.key_derivation import new_secret
config = Config(name="web", bind="127.0.0.1:0", secret=new_secret(), profile="local")
with BlockingNode(config, after_fork="rejoin") as node:
    (old,) = node.keys.list()
    node.keys.add(new_secret())
    node.keys.remove(old.id, force=True)
    node.map("settings")["theme"] = "dark"
    if not os.fork():
        print(node.map("settings").get("theme"), flush=True)
        node.close()
        os._exit(0)
    os.wait()
"""


@pytest.mark.skipif(not hasattr(os, "fork"), reason="requires fork")
def test_forked_worker_inherits_the_keyring():
    command = [sys.executable, "-c", FORK_AFTER_ROTATION]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout == "dark\n", done.stderr
