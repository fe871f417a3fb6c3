"""Executes a Dockerfile without Docker, running each stage on an overlay of the host's files.

Only this process sees the overlay, so the host is unchanged. The overlay stands in for the base
image, and provides the current interpreter as `python`. The final container runs as the manifests
specify: as its own user, in its own network namespace, and read-only except for its volume and
/tmp.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from coterie.node.configuration.key_derivation import new_secret

ROOT = Path(__file__).parents[2]
BASE_PATH = "/usr/local/bin:/usr/local/sbin:/usr/bin:/usr/sbin:/bin:/sbin"


def instructions(text):
    """Return each instruction of the Dockerfile as (name, argument)."""
    lines = re.sub(r"(?m)^#.*\n", "", text).replace("\\\n", "").splitlines()
    return [tuple(line.split(maxsplit=1)) for line in lines if line.strip()]


def run(*command, **options):
    return subprocess.run([*map(str, command)], check=True, **options)


def overlay(folder, lower, place):
    """Mount a directory as an overlay, with a separate directory for its changes."""
    for made in (place, folder / "upper", folder / "work"):
        made.mkdir(parents=True, exist_ok=True)
    layers = f"lowerdir={lower},upperdir={folder}/upper,workdir={folder}/work"
    run("mount", "-t", "overlay", "overlay", "-o", layers, place)


class Stage:
    """The root directory of a build stage, and the settings for its commands."""

    def __init__(self, folder):
        self.root, self.place, self.user = folder / "root", "/", "0"
        self.environment = {name: value for name, value in os.environ.items() if "PIP" in name}
        self.environment |= {"PATH": BASE_PATH, "LD_LIBRARY_PATH": "/usr/local/lib"}
        overlay(folder / "changes", "/", self.root)
        overlay(folder / "python", sys.base_prefix, self.root / "usr/local")
        # Debian's Python has no program with the name `python`.
        if not os.path.lexists(python := self.root / "usr/local/bin/python"):
            python.symlink_to(Path(sys.executable).resolve().name)
        for system in ("dev", "proc"):
            run("mount", "--rbind", f"/{system}", self.root / system)

    def within(self, path):
        return self.root / os.path.join(self.place, path).lstrip("/")

    def command(self, *words):
        """Return the command line that runs a command in this stage."""
        who = ["setpriv", f"--reuid={self.user}", f"--regid={self.user}", "--clear-groups"]
        given = [f"{name}={value}" for name, value in self.environment.items()]
        start = 'cd "$0" && exec "$@"'
        return [
            "chroot", self.root, *who, "env", "-i", *given, "sh", "-c", start, self.place, *words,
        ]  # fmt: skip


def built(folder):
    """Build all stages, and return the last stage and its image metadata."""
    stages, said, stage = {}, {}, None
    for name, argument in instructions((ROOT / "Dockerfile").read_text()):
        match name:
            case "FROM":
                alias = argument.partition(" AS ")[2]
                stage = stages[alias] = Stage(folder / f"stage-{len(stages)}")
            case "WORKDIR":
                stage.within(argument).mkdir(parents=True, exist_ok=True)
                stage.place = argument
            case "COPY" if argument == ". .":
                copy_context(stage.within("."))
            case "COPY":
                source, path, target = re.fullmatch(r"--from=(\S+) (\S+) (\S+)", argument).groups()
                shutil.copytree(stages[source].within(path), stage.within(target), symlinks=True)
            case "RUN":
                run(*stage.command("sh", "-c", argument), stdout=sys.stderr)
            case "USER":
                stage.user = argument
            case "ENV":
                for pair in argument.split():
                    key, _, value = pair.partition("=")
                    stage.environment[key] = value.replace("$PATH", stage.environment["PATH"])
            case _:
                said[name] = argument
    return stage, said


def copy_context(target):
    """Copy the build context, following the allowlist in `.dockerignore`."""
    _, everything, *rest = (ROOT / ".dockerignore").read_text().splitlines()
    assert everything == "*"
    for line in rest:
        source = ROOT / line.removeprefix("!")
        if source.is_dir():
            skipped = shutil.ignore_patterns("__pycache__")
            shutil.copytree(source, target / source.name, symlinks=True, ignore=skipped)
        elif line.startswith("!"):
            shutil.copy(source, target)


def build(folder):
    """Execute the Dockerfile, and run the container in its own network namespace."""
    stage, said = built(Path(folder))
    venv = stage.within("/opt/coterie")
    size = sum(file.lstat().st_size for file in venv.rglob("*"))
    volume = stage.within(said["VOLUME"])
    run("mount", "--bind", volume, volume)
    run("mount", "-t", "tmpfs", "tmpfs", stage.within("/tmp"))
    run("mount", "-o", "remount,bind,ro", stage.root)
    stage.environment["COTERIE_SECRET"] = new_secret()
    start = stage.command(*json.loads(said["ENTRYPOINT"]), *json.loads(said["CMD"]))
    check = stage.command(*json.loads(said["HEALTHCHECK"].partition(" CMD ")[2]))
    lines = json.dumps([start, check], default=str)
    done = run(
        "unshare",
        "--net",
        sys.executable,
        "-m",
        "tests.deploy.container",
        lines,
        stdout=subprocess.PIPE,
    )
    kept = sorted(str(file.relative_to(volume)) for file in volume.rglob("*"))
    print(json.dumps({"bytes": size, "kept": kept} | json.loads(done.stdout)))


def serve(start, check):
    """Start the container, inspect it, and stop it."""

    def health():
        return subprocess.run(check, check=False, stderr=subprocess.DEVNULL).returncode

    run("ip", "link", "set", "lo", "up")
    log, found = [], {"before": health()}
    with subprocess.Popen(start, stderr=subprocess.PIPE, text=True) as container:
        for line in container.stderr:
            log.append(line)
            if "/readyz is 200" in line:
                found["ready"] = health()
                container.terminate()
    print(json.dumps(found | {"ended": container.returncode, "log": "".join(log)}))


if __name__ == "__main__":
    if sys.argv[1].startswith("["):
        serve(*json.loads(sys.argv[1]))
    else:
        build(sys.argv[1])
