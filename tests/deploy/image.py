"""Builds and runs the image with buildah.

This needs no container engine, and no registry, because debootstrap creates the base image. Each
container has its own network namespace, connected to a bridge.
"""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, suppress
from http.client import HTTPConnection
from pathlib import Path

import psutil

from coterie.node.configuration.key_derivation import new_secret
from tests.deploy.container import ROOT, instructions, run
from tests.deploy.pods import make_bridge, plug_in
from tests.waiting import until

IMAGE = "localhost/coterie"
LIBRARIES = "--include=ca-certificates,libexpat1,libffi8,libsqlite3-0,libssl3,libuuid1"
"""The packages that the interpreter needs beyond a minimal Debian."""


LIST_UNCOMPILED = """
import http.client, os, sys
import coterie.agent.daemon
coterie.agent.daemon.import_server()
for name, module in list(sys.modules.items()):
    cached = getattr(module, "__cached__", None)
    if cached and not os.path.exists(cached):
        print(name)
"""
"""A program that prints the modules of the agent and its health check that have no bytecode."""

OWN = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
"""The command prefix that starts a program in new namespaces, and kills its children with it."""


class Engine:
    """Runs buildah with its storage in a given directory."""

    def __init__(self, folder):
        places = [f"--root={folder}/store", f"--runroot={folder}/run", "--storage-driver=vfs"]
        self.line = ["buildah", *places]

    def __call__(self, *words):
        """Run a buildah command and return its output."""
        return run(*self.line, *words, stdout=subprocess.PIPE, text=True).stdout.strip()

    def within(self, container, *words):
        """Return the command line that runs a command in a container, using the caller's
        network.
        """
        return [*self.line, "run", "--isolation=chroot", "--network=host", *words[:-1], container,
                "--", *words[-1]]  # fmt: skip


def build(folder):
    """Create the base image under the name that the Dockerfile uses, then build the image."""
    engine, files = Engine(folder), folder / "base"
    run("debootstrap", "--variant=minbase", LIBRARIES, "bookworm", files, stdout=subprocess.DEVNULL)
    # Debian's Python is too old, so copy this one. The official images have no bytecode either.
    interpreter = Path(sys.executable).resolve()
    prefix = interpreter.parents[1]
    unused = shutil.ignore_patterns("__pycache__", "site-packages", "test")
    shutil.copytree(prefix, files / prefix.relative_to("/"), symlinks=True, ignore=unused)
    (files / "usr/local/bin/python").symlink_to(interpreter)
    container = engine("from", "scratch")
    engine("copy", container, files, "/")
    base = dict(instructions((ROOT / "Dockerfile").read_text()))["FROM"]
    engine("commit", container, f"docker.io/library/{base}")
    engine("rm", container)
    # Pass on the host's pip configuration.
    settings = "/etc/pip.conf", Path.home() / ".config/pip/pip.conf", os.environ.get("PIP_CERT", "")
    shown = [f"--volume={file}:{file}:ro" for file in settings if Path(file).is_file()]
    engine("bud", "--isolation=chroot", "--network=host", "--format=docker", "--pull-never", *shown,
           f"--tag={IMAGE}", ROOT)  # fmt: skip


class Container:
    """A container with a volume that runs the image's entry point. It stops with the exit stack."""

    def __init__(self, engine, stack, number, volume, settings):
        self.engine, self.id = engine, engine("from", "--pull-never", IMAGE)
        said = json.loads(engine("inspect", self.id))["Docker"]["config"]
        volume.mkdir(exist_ok=True)
        os.chown(volume, int(said["User"]), int(said["User"]))
        (place,) = said["Volumes"]
        options = [f"--env={name}={value}" for name, value in settings.items()]
        options.append(f"--hostname=container-{number}")
        line = engine.within(
            self.id, *options, f"--volume={volume}:{place}", said["Entrypoint"] + said["Cmd"]
        )
        self.check = said["Healthcheck"]["Test"][1:]
        self.log = volume.with_suffix(".log")
        log = stack.enter_context(self.log.open("a"))
        wait = 'read _; ip link set lo up; exec "$@"'
        self.process = subprocess.Popen(
            [*OWN, "sh", "-c", wait, "sh", *line],
            stdin=subprocess.PIPE, stderr=log, stdout=log, text=True,
        )  # fmt: skip
        stack.callback(self.kill)
        self.address = plug_in(self.process, number)
        self.process.stdin.write("go\n")
        self.process.stdin.flush()

    def run(self, *words):
        """Run a command in the container and return its result."""
        enter = ["nsenter", f"--net=/proc/{self.process.pid}/ns/net"]
        line = [*enter, *self.engine.within(self.id, words)]
        return subprocess.run(line, capture_output=True, text=True, check=False)

    def cli(self, *words):
        """Run `coterie` in the container and return its output."""
        done = self.run("coterie", *words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def members(self):
        """Return the state of each member by name."""
        listed = json.loads(self.cli("members", "-o", "json"))["members"]
        return {each["name"]: each["state"] for each in listed}

    def is_ready(self):
        """Return whether the readiness probe succeeds from outside the container."""
        connection = HTTPConnection(self.address, 7849, timeout=30)
        try:
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200
        except OSError:
            return False
        finally:
            connection.close()

    def kill(self):
        """Kill the agent first, so that stopping its runtime does not make it leave gracefully."""
        if self.process.poll() is None:
            for each in reversed(psutil.Process(self.process.pid).children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    each.kill()
        self.process.kill()
        self.process.wait()


def main(folder):
    """Run three containers, kill one, and recreate it with its volume."""
    folder, secret = Path(folder), new_secret()
    engine = Engine(folder)
    with ExitStack() as stack:
        make_bridge()

        def start(number, volume, *others):
            join = ",".join(other.address for other in others)
            settings = {"COTERIE_SECRET": secret, "COTERIE_JOIN": join}
            return Container(engine, stack, number, folder / volume, settings)

        first = start(1, "one")
        second = start(2, "two", first)
        third = start(3, "three", first, second)
        every = [first, second, third]
        until(lambda: all(each.is_ready() for each in every), 60)
        checks = [each.run(*each.check).returncode for each in every]
        listing = first.run("python", "-c", LIST_UNCOMPILED)
        assert (listing.returncode, listing.stdout) == (0, ""), listing
        until(lambda: all([*each.members().values()] == ["alive"] * 3 for each in every))
        third.cli("map", "put", "kept", "before", "1")
        until(lambda: "before" in first.cli("map", "get", "kept"))
        third.kill()
        until(lambda: sorted(first.members().values()) == ["alive", "alive", "failed"])
        second.cli("map", "put", "kept", "meanwhile", "2")
        again = start(4, "three", first, second)
        until(again.is_ready, 60)
        until(lambda: [*first.members().values()] == ["alive"] * 3)
        print(
            json.dumps(
                {"checks": checks, "members": sorted(again.members()),
                 "kept": json.loads(again.cli("map", "get", "kept", "-o", "json"))["value"]}
            )
        )  # fmt: skip


if __name__ == "__main__":
    main(*sys.argv[1:])
