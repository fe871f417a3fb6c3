"""Follows docs/guide/production.md on three hosts. Run it in an empty network namespace.

The arguments are a directory with `production.py`, and the name of the application.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import httpx

from coterie.node.configuration.key_derivation import new_secret
from tests.waiting import until

DIRECTORY, APPLICATION = Path(sys.argv[1]), sys.argv[2]


def ip(line, within=()):
    subprocess.run([*within, "ip", *line.split()], check=True)


class Host:
    """A network namespace with a host name, connected to the bridge `lan`."""

    def __init__(self, stack, number, workers):
        self.address, self.workers, self.service = f"10.9.0.{number}", workers, None
        self.directory = DIRECTORY / f"host{number}"
        self.directory.mkdir()
        script = f"hostname host{number} && echo && exec cat"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        holder = subprocess.Popen(["unshare", "--net", "--uts", "sh", "-c", script], **pipes)
        stack.enter_context(holder).stdout.readline()
        stack.callback(self.kill)
        self.pid = holder.pid
        self.within = ["nsenter", f"--target={holder.pid}", "--net", "--uts"]
        ip(f"link add to{number} type veth peer name eth0 netns {holder.pid}")
        ip(f"link set to{number} master lan up")
        for line in f"address add {self.address}/24 dev eth0", "link set eth0 up", "link set lo up":
            ip(line, self.within)

    def start(self):
        environment = os.environ | {
            "SHOP_HOSTS": "10.9.0.1,10.9.0.2,10.9.0.3",
            "SHOP_SECRET_FILE": str(self.directory / "secret"),
            "SHOP_DATA_DIR": str(self.directory / "data"),
        }
        options = f"--factory production:main --host 0.0.0.0 --workers {self.workers}"
        command = [*self.within, sys.executable, "-m", "uvicorn", *options.split()]
        # uvicorn would otherwise kill a worker that starts slowly on a busy host.
        command += ["--timeout-worker-healthcheck", "60"]
        with (self.directory / "log").open("ab") as log:
            self.service = subprocess.Popen(
                command, cwd=DIRECTORY, env=environment, stdout=log, stderr=log, process_group=0
            )

    def stop(self):
        self.service.terminate()
        self.service.wait(30)
        self.service = None

    def kill(self):
        if self.service is not None:
            with suppress(ProcessLookupError):
                os.killpg(self.service.pid, signal.SIGKILL)
            self.service.wait()

    def coterie(self, line):
        command = [sys.executable, "-m", "coterie", "--application", APPLICATION, *line.split()]
        done = subprocess.run([*self.within, *command], capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{line}: {done.stdout}{done.stderr}"
        return done.stdout

    def request(self, method, path, port=8000, **options):
        """Return the response, or None while nothing is listening."""
        with suppress(httpx.TransportError):
            return HTTP.request(method, f"http://{self.address}:{port}{path}", **options)
        return None

    def has_flag(self):
        response = self.request("GET", "/flags/search")
        return response is not None and response.json() == {"enabled": True}

    def udp_ports(self):
        rows = Path(f"/proc/{self.pid}/net/udp").read_text().splitlines()[1:]
        return {int(row.split()[1].partition(":")[2], 16) for row in rows}


def operate(hosts):
    one, two, three = hosts
    for name in "secret", "new-secret":
        (DIRECTORY / name).touch(0o600)
        (DIRECTORY / name).write_text(new_secret())
    for host in hosts:
        shutil.copy(DIRECTORY / "secret", host.directory)
        host.start()
    one.coterie("wait --for members=4 --timeout 60s")
    until(lambda: one.request("PUT", "/flags/search", json={"enabled": True}))
    until(lambda: all(host.has_flag() for host in hosts))
    until(lambda: all(host.request("GET", "/readyz", 7849).is_success for host in hosts))
    for host in hosts:
        assert host.udp_ports() == {*range(21000, 21001 + host.workers)}

    (old,) = json.loads(two.coterie("keys list -o json"))["keys"]
    two.coterie(f"keys add {DIRECTORY}/new-secret")
    for host in hosts:
        shutil.copy(DIRECTORY / "new-secret", host.directory / "secret")
    until(lambda: len(json.loads(two.coterie("keys list -o json"))["keys"][1]["settings"]) == 4)
    two.coterie(f"keys remove {old['id']}")

    three.stop()
    three.start()
    three.coterie("wait --for ready --timeout 60s")
    three.coterie("wait --for members=4 --timeout 60s")
    until(three.has_flag)

    two.coterie(f"backup {DIRECTORY}/backup")
    two.coterie("map delete flags search --acks all")
    three.coterie(f"restore {DIRECTORY}/backup --undelete")
    until(one.has_flag)

    one.stop()
    until(lambda: (two.directory / "log").read_text().count("MemberLeft: host1") == 2)
    assert two.has_flag()
    assert "MemberFailed" not in (two.directory / "log").read_text()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("timed out"))
    for line in "link add lan type bridge", "address add 10.9.0.9/24 dev lan", "link set lan up":
        ip(line)
    with ExitStack() as stack, httpx.Client(trust_env=False) as HTTP:
        operate([Host(stack, number, workers) for number, workers in enumerate((2, 1, 1), 1)])
