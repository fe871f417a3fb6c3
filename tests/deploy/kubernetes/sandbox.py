"""Stands in for a container runtime: runs a pod's command as PID 1 in its own namespaces.

An *image* is a directory with the Python code to import. The interpreter and the other programs
come from the host. Everything except the volumes is read-only.
"""

import os
import shlex
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil

from tests.deploy.container import BASE_PATH, ROOT, instructions
from tests.deploy.kubernetes.control_plane import BRIDGE
from tests.deploy.kubernetes.services import RESOLV_CONF
from tests.deploy.pods import plug_in

DOCKERFILE = dict(instructions((ROOT / "Dockerfile").read_text()))

IMAGE_ENVIRONMENT = dict(pair.split("=") for pair in DOCKERFILE["ENV"].split()) | {
    "PATH": f"{sys.prefix}/bin:{BASE_PATH}",
    "PYTHONPATH": "/image",
}

HOST_DIRECTORIES = ["/usr", "/bin", "/lib", "/lib64", sys.base_prefix, sys.prefix]


class Sandbox:
    """The processes of one pod."""

    def __init__(self, directory, user, environment):
        self.root, self.log = directory / "root", directory / "log"
        self.environment = IMAGE_ENVIRONMENT | environment
        self.as_user = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"]
        self.process = None

    def start(self, command, hostname, number, image, volumes):
        """Start `command`. `volumes` maps paths in the pod to directories of the host."""
        root = self.root
        for name in ("etc", "dev", "proc"):
            (root / name).mkdir(parents=True)
        (root / "etc/resolv.conf").write_text(RESOLV_CONF)
        read_only = {path: path for path in HOST_DIRECTORIES if Path(path).exists()}
        steps = [
            ["hostname", hostname],
            # Wait until the network is connected.
            ["read", "_"],
            ["ip", "link", "set", "lo", "up"],
            ["ip", "route", "add", "default", "via", BRIDGE],
            ["mount", "-t", "proc", "proc", root / "proc"],
            ["mount", "--bind", "/dev", root / "dev"],
            ["mount", "-t", "tmpfs", "tmpfs", root / "dev/shm"],
        ]
        for mode, mounts in ("rw", volumes), ("ro", read_only | {"/image": image}):
            for path, source in mounts.items():
                steps.append(["mount", "-o", f"bind,{mode},X-mount.mkdir", source, f"{root}{path}"])
        steps.append(["exec", "chroot", root, *self.as_user, *command])
        script = "\n".join(shlex.join(map(str, step)) for step in steps)
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                ["unshare", "--net", "--uts", "--mount", "--pid", "--fork", "sh", "-ec", script],
                env=self.environment, stdin=subprocess.PIPE, stdout=log, stderr=log,
            )  # fmt: skip
        plug_in(self.process, number)
        with self.process.stdin as pipe:
            pipe.write(b"\n")

    def _init_pid(self):
        return psutil.Process(self.process.pid).children()[0].pid

    def send_signal(self, number):
        """Send a signal to PID 1 of the pod, unless the pod has exited."""
        with suppress(psutil.NoSuchProcess, ProcessLookupError, IndexError):
            os.kill(self._init_pid(), number)

    def execute(self, line):
        """Run a command in the pod like `kubectl exec`, and return its output."""
        enter = f"nsenter --target={self._init_pid()} --net --uts --mount --pid --root --wd"
        done = subprocess.run(
            [*enter.split(), *self.as_user, *shlex.split(line)],
            env=self.environment, capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert done.returncode == 0, f"{line}: {done.stdout}{done.stderr}"
        return done.stdout

    def memory_bytes(self):
        """Return the total resident memory of the pod's processes."""
        processes = psutil.Process(self.process.pid).children(recursive=True)
        return sum(process.memory_info().rss for process in processes)
