"""Marks the tests that create a namespace, and runs programs in such a namespace."""

import json
import os
import shutil
import subprocess
import sys
import textwrap

import pytest

AS_ROOT = ["unshare", *([] if os.geteuid() == 0 else ["--map-root-user"])]
UNSHARE = [*AS_ROOT, "--net"]
CONTAINER = [*AS_ROOT, "--pid", "--fork", "--kill-child", "--mount-proc"]
"""Runs a command as process 1 of a PID namespace, whose other processes die with it."""


def can_create_namespaces():
    if shutil.which("unshare") is None or shutil.which("ip") is None:
        return False
    return (
        subprocess.run([*UNSHARE, "ip", "link"], capture_output=True, check=False).returncode == 0
    )


networks = pytest.mark.skipif(
    not can_create_namespaces(),
    reason="network namespaces require Linux, ip and sufficient privileges",
)

containers = pytest.mark.skipif(
    shutil.which("unshare") is None
    or subprocess.run([*CONTAINER, "true"], capture_output=True, check=False).returncode != 0,
    reason="PID namespaces require Linux and sufficient privileges",
)


def run_in_namespace(setup, code):
    """Run `code` in a namespace with the interfaces `one` and `two`, and return its JSON output."""
    links = [
        f"link add {interface} type veth peer name {interface}-far" for interface in ("one", "two")
    ]
    up = [f"link set {interface} up" for interface in ("lo", "one", "one-far", "two", "two-far")]
    script = " && ".join(f"ip {line}" for line in (*links, *up, *setup.strip().splitlines()))
    program = textwrap.dedent(code)
    done = subprocess.run(
        [*UNSHARE, "sh", "-c", f'{script} && exec "$0" -P -c "$1"', sys.executable, program],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)
