"""Runs the StatefulSet in `deploy/kubernetes` without Kubernetes.

Each pod is an agent in its own network namespace, with the name, variables and probes of the
manifest. A replaced pod gets a new address and an empty volume.
"""

import json
import os
import re
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path

import yaml

from coterie.agent.client import AgentProblemError, AgentUnreachableError, Client
from coterie.node.configuration.key_derivation import new_secret
from tests.deploy.container import ROOT, instructions, run
from tests.waiting import until

MANIFEST = ROOT / "deploy" / "kubernetes" / "coterie.yaml"


def manifests():
    return {each["kind"]: each for each in yaml.safe_load_all(MANIFEST.read_text())}


def make_bridge():
    """Create the bridge to which `plug_in` connects the pods."""
    for line in (
        "link add pods type bridge",
        "address add 10.9.0.1/24 dev pods",
        "link set pods up",
    ):
        run("ip", *line.split())


def address_of(number):
    return f"10.9.0.{number + 1}"


def plug_in(process, number):
    """Connect the network namespace of a process to the bridge, and return its address."""
    card, network = f"pod-{number}", f"/proc/{process.pid}/ns/net"
    until(lambda: os.readlink(network) != os.readlink("/proc/self/ns/net"))
    run("ip", "link", "add", card, "type", "veth", "peer", "name", "eth0", "netns", process.pid)
    run("ip", "link", "set", card, "master", "pods", "up")
    for line in (f"address add {address_of(number)}/24 dev eth0", "link set eth0 up"):
        run("nsenter", f"--net={network}", "ip", *line.split())
    return address_of(number)


class Pods:
    """The pods of the manifest, with their files in one directory."""

    def __init__(self, folder, stack):
        self.folder, self.stack = folder, stack
        stateful, service = manifests()["StatefulSet"]["spec"], manifests()["Service"]
        self.number, self.template = stateful["replicas"], stateful["template"]["spec"]
        (self.container,) = self.template["containers"]
        self.service = service["metadata"]["name"]
        self.ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        self.addresses, self.processes, self.started = {}, {}, 0
        (folder / "secret").write_text(new_secret())
        # Imitate the cluster's DNS, which also lists pods that are not ready.
        assert service["spec"]["publishNotReadyAddresses"]
        self.names = folder / "hosts"
        self.names.write_text("127.0.0.1 localhost\n")
        run("mount", "--bind", self.names, "/etc/hosts")
        make_bridge()

    def start(self, index, release=None):
        """Start a pod, optionally with a different release."""
        self.started += 1
        address = address_of(self.started)
        name = f"{self.service}-{index}"
        log = self.stack.enter_context((self.folder / f"{name}.log").open("a"))
        given = os.environ | self.variables(address, name)
        given |= {} if release is None else {"PYTHONPATH": str(release)}
        start = f'hostname {name}; read _; ip link set lo up; exec "$@"'
        agent = [sys.executable, "-P", "-m", "coterie", "agent"]
        process = subprocess.Popen(
            ["unshare", "--net", "--uts", "sh", "-c", start, "sh", *agent],
            stdin=subprocess.PIPE, stderr=log, env=given, text=True,
        )  # fmt: skip
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        plug_in(process, self.started)
        self.addresses[index], self.processes[index] = address, process
        known = "".join(f"{each} {self.service}\n" for each in self.addresses.values())
        self.names.write_text("127.0.0.1 localhost\n" + known)
        process.stdin.write("go\n")
        process.stdin.flush()

    def variables(self, address, name):
        """Return the environment of the image, overridden by the environment of the manifest."""
        found = {}
        for instruction, argument in instructions((ROOT / "Dockerfile").read_text()):
            if instruction == "ENV":
                found |= dict(pair.split("=") for pair in argument.split() if "PATH" not in pair)
        for variable in self.container["env"]:
            field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            assert field in (None, "status.podIP")
            found[variable["name"]] = address if field else variable["value"]
        assert found["COTERIE_SECRET_FILE"] == "/etc/coterie/secret"
        return found | {
            "COTERIE_SECRET_FILE": str(self.folder / "secret"),
            "COTERIE_DATA_DIR": str(self.folder / f"volume-{self.started}"),
            # The writer connects from outside the pod.
            "COTERIE_HTTP": f"unix:{self.folder}/{name}.sock",
        }

    def client(self, index):
        return Client(f"unix:{self.folder}/{self.service}-{index}.sock", timeout=30)

    def passes(self, index, probe):
        """Return whether a probe of the manifest succeeds from outside the pod."""
        question = self.container[probe]["httpGet"]
        seconds = self.container[probe].get("timeoutSeconds", 1)
        host, port = self.addresses[index], self.ports[question["port"]]
        connection = HTTPConnection(host, port, timeout=seconds)
        try:
            connection.request("GET", question["path"])
            return 200 <= connection.getresponse().status < 400
        except OSError:
            return False
        finally:
            connection.close()

    def stop(self, index):
        """Terminate a pod and return its exit code."""
        process = self.processes[index]
        process.send_signal(signal.SIGTERM)
        return process.wait(self.template["terminationGracePeriodSeconds"])


def write(pods, ended, acknowledged):
    """Write to each pod in turn, and record the acknowledged writes."""
    number = 0
    while not ended.wait(0.005):
        number += 1
        try:
            with pods.client(number % pods.number) as client:
                client.request("PUT", "v1", "maps", "kept", f"{number}", body=f"{number}")
        except AgentUnreachableError, AgentProblemError:
            # The pod is leaving or is down.
            continue
        acknowledged[f"{number}"] = number


def main(folder, release):
    """Replace the pods in reverse order, waiting for each to become ready."""
    acknowledged, ended, codes = {}, threading.Event(), []
    with ExitStack() as stack:
        pods = Pods(Path(folder), stack)
        every = range(pods.number)
        for index in every:
            pods.start(index)
        until(lambda: all(pods.passes(index, "readinessProbe") for index in every), 60)
        writer = threading.Thread(target=write, args=(pods, ended, acknowledged))
        writer.start()
        try:
            for index in reversed(every):
                before = len(acknowledged)
                until(lambda before=before: len(acknowledged) > before + 20)
                codes.append(pods.stop(index))
                pods.start(index, release)
                until(lambda index=index: pods.passes(index, "readinessProbe"), 60)
        finally:
            ended.set()
            writer.join()
        clients = [pods.client(index) for index in every]
        until(lambda: len({client.get("v1", "digest")["digest"] for client in clients}) == 1)
        lost = [
            sorted(acknowledged.keys() - client.get("v1", "maps", "kept")["value"].keys())
            for client in clients
        ]
        members = clients[0].get("v1", "members")["members"]
        log = "".join(path.read_text() for path in pods.folder.glob("*.log"))
        print(
            json.dumps(
                {"codes": codes, "written": len(acknowledged), "lost": lost,
                 "alive": sorted(each["name"] for each in members if each["state"] == "alive"),
                 "troubles": re.findall(r".*(?:MemberFailed|ERROR|NameConflict).*", log)}
            )
        )  # fmt: skip


if __name__ == "__main__":
    main(*sys.argv[1:])
