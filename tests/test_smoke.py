"""Smoke tests of the fast tier: a real agent, used through HTTP and through the command line."""

import json
import subprocess
import sys

from coterie.agent.client import Client


def coterie(*arguments):
    command = [sys.executable, "-m", "coterie", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout


def test_cli_lists_the_agent_as_alive(agent):
    (member,) = json.loads(coterie("members", "-o", "json"))["members"]
    assert (member["name"], member["state"]) == ("solo", "alive")


def test_write_over_http_is_visible_to_the_cli(agent):
    with Client(agent.http) as client:
        client.request("PUT", "v1", "maps", "smoke", "colour", body='"green"')
    assert coterie("map", "get", "smoke", "colour").strip() == '"green"'
