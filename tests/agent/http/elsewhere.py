"""Runs an agent in its own network namespace, like a pod, and connects to it from outside."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.namespaces import UNSHARE
from tests.waiting import until

ADDRESSES = "10.9.0.2", "fd09::2"
"""The agent's IPv4 and IPv6 addresses, as seen from outside its namespace."""


def run_outside_agent_network(options, commands):
    """Start an agent with `options`, run `commands` outside its network, and return outputs."""
    line = [*UNSHARE, sys.executable, "-m", __name__, json.dumps([options, commands])]
    done = subprocess.run(
        line,
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def main(options, commands):
    """Connect two namespaces with a veth pair, and run the agent and commands on either side."""
    with ExitStack() as stack:
        agent = [sys.executable, "-P", "-m", "coterie", "agent", "--name", "pod", "--dev", *options]
        # `read` delays the agent until its network interface has been configured.
        start = 'ip link set lo up; read _; exec "$@"'
        pod = stack.enter_context(
            subprocess.Popen(
                ["unshare", "--net", "sh", "-c", start, "sh", *agent],
                stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
            )
        )  # fmt: skip
        stack.callback(pod.kill)
        until(lambda: network(pod.pid) != network("self"))
        run("ip link add node type veth peer name card")
        run(f"ip link set card netns {pod.pid}")
        pod_ip = f"nsenter --net=/proc/{pod.pid}/ns/net ip"
        for interface, ip, number in (("node", "ip", 1), ("card", pod_ip, 2)):
            run(f"{ip} address add 10.9.0.{number}/24 dev {interface}")
            run(f"{ip} address add fd09::{number}/64 dev {interface} nodad")
            run(f"{ip} link set {interface} up")
        pod.stdin.write("go\n")
        pod.stdin.flush()
        log_lines = []
        for line in pod.stderr:
            log_lines.append(line)
            if "/readyz is 200" in line:
                break
        else:
            sys.exit("".join(log_lines))
        print(json.dumps([capture(command) for command in commands]))


def run(line):
    subprocess.run(line.split(), check=True)


def capture(command):
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    return done.stdout + done.stderr


def network(pid):
    return os.readlink(f"/proc/{pid}/ns/net")


if __name__ == "__main__":
    main(*json.loads(sys.argv[1]))
