"""Starts the runner in mount, network and PID namespaces of its own.

The runner is the first process of its PID namespace, so the kernel kills all others when the runner
ends. Their mounts vanish with them, and `mount -o loop` makes each loop device detach with its last
mount. No cleanup code therefore has to run, even after a SIGKILL.
"""

import os
import shutil
import subprocess
import sys

PROGRAMS = ("setpriv", "unshare", "mount", "umount", "losetup", "ip")

UNSUPPORTED_STATUS = 77
"""The exit status on a machine that cannot run the scenarios. `.ci/run` relies on this value."""

ISOLATION = [
    # Without the two signals, the namespaces would outlive a caller that is killed.
    *("setpriv", "--pdeathsig", "KILL"),
    *("unshare", "--kill-child", "--mount", "--net", "--pid", "--mount-proc"),
]


def build_command(*arguments):
    """Return the command that starts the runner with `arguments` in new namespaces."""
    return [*ISOLATION, sys.executable, "-m", "tests.power_failures.runner", *map(str, arguments)]


def find_obstacle():
    """Return why this machine cannot cut the power of a file system, or None if it can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "that needs root on Linux"
    for program in PROGRAMS:
        if shutil.which(program) is None:
            return f"there is no {program} here"
    # A container can have a device file that it may not open.
    if not can_open("/dev/fuse"):
        return "FUSE is not available here"
    if not can_open(run_probe("losetup", "--find") or ""):
        return "no loop device is available here"
    if run_probe(*ISOLATION, "mount", "-t", "tmpfs", "tmpfs", "/run") is None:
        return "namespaces and mounts are not permitted here"
    return None


def can_open(device):
    try:
        os.close(os.open(device, os.O_RDWR))
    except OSError:
        return False
    return True


def run_probe(*command):
    """Run `command`, and return its output, or None if it fails."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    return None if done.returncode else done.stdout.strip()
