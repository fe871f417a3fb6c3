"""Stands in for the scheduler and the kubelet: runs the pods that the controllers create.

Unlike a kubelet, this module restarts nothing. A pod that crashes, or that outlasts its grace
period, fails the test.
"""

import json
import os
import signal
import threading
import time
from base64 import b64decode
from datetime import UTC, datetime

import httpx

from tests.deploy.kubernetes.control_plane import PODS
from tests.deploy.kubernetes.sandbox import DOCKERFILE, Sandbox
from tests.deploy.kubernetes.services import Services
from tests.deploy.pods import address_of

NODES = ["node-a", "node-b", "node-c"]
POLL_SECONDS = 0.5

# Each request opens a new connection, so that requests reach all workers of a pod.
http = httpx.Client(trust_env=False, headers={"Connection": "close"}, timeout=20)


def start_thread(target):
    thread = threading.Thread(target=target, daemon=True)
    thread.start()
    return thread


class Kubelet:
    """Runs each pod in a thread. `images` maps the names of images to directories."""

    def __init__(self, plane, images):
        self.plane, self.images = plane, images
        self.services = Services(plane)
        self.pods = {}
        """All pods that were ever created, by UID and in order of creation."""
        for name in NODES:
            plane.api.post("/api/v1/nodes", json={"metadata": {"name": name}}).raise_for_status()
        start_thread(self.services.serve_dns)
        start_thread(self._follow)

    def _follow(self):
        while True:
            for item in self.plane.get(PODS)["items"]:
                uid = item["metadata"]["uid"]
                if uid not in self.pods:
                    self.pods[uid] = Pod(self.plane, item, len(self.pods) + 1, self.images)
                    start_thread(self.pods[uid].run)
                if "deletionTimestamp" in item["metadata"]:
                    self.pods[uid].deleted.set()
            self.services.refresh()
            time.sleep(POLL_SECONDS)

    def running(self, app):
        """Return the pods with the name label `app` that have not exited."""
        return [pod for pod in [*self.pods.values()] if pod.app == app and not pod.has_exited]


class Pod:
    """The lifecycle of a pod with one container."""

    def __init__(self, plane, item, number, images):
        self.plane, self.number, self.spec = plane, number, item["spec"]
        self.name, self.uid = item["metadata"]["name"], item["metadata"]["uid"]
        self.app = item["metadata"]["labels"]["app.kubernetes.io/name"]
        (self.container,) = self.spec["containers"]
        self.image = images[self.container["image"]]
        self.node, self.address = NODES[number % len(NODES)], address_of(number)
        self.directory = plane.directory / "pods" / f"{number:02}-{self.name}"
        environment = {each["name"]: self._resolve(each) for each in self.container["env"]}
        user = self.spec["securityContext"]["runAsUser"]
        self.sandbox = Sandbox(self.directory, user, environment)
        self.deleted = threading.Event()
        self.is_killed = self.has_exited = False

    def kill(self):
        """Kill all processes without warning and remove the pod, as when its node is preempted."""
        self.is_killed = True
        self.sandbox.send_signal(signal.SIGKILL)

    def run(self):
        binding = {"metadata": {"name": self.name}, "target": {"name": self.node}}
        self.plane.api.post(f"{PODS}/{self.name}/binding", json=binding).raise_for_status()
        volumes = {volume["name"]: self._prepare(volume) for volume in self.spec["volumes"]}
        mounts = {
            each["mountPath"]: volumes[each["name"]] for each in self.container["volumeMounts"]
        }
        self.sandbox.start(self._command(), self.name, self.number, self.image, mounts)
        self._report("Running", is_ready=False)
        self._monitor()
        if self.deleted.is_set():
            self._terminate()
        status = self.sandbox.process.wait()
        assert status == 0 or self.is_killed, f"{self.name} exited with {status}"
        if self.deleted.is_set() or self.is_killed:
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
            self.plane.api.request("DELETE", f"{PODS}/{self.name}", json=options).raise_for_status()
        else:
            assert self.spec["restartPolicy"] == "Never", f"{self.name} exited by itself"
            self._report("Succeeded", is_ready=False)
        self.has_exited = True

    def _monitor(self):
        """Report the results of the probes until the pod exits or is deleted."""
        is_ready, failures = False, 0
        while self.sandbox.process.poll() is None and not self.deleted.wait(2 * POLL_SECONDS):
            if is_ready:
                failures = 0 if self._passes("readinessProbe") else failures + 1
                if failures and failures >= self.container["readinessProbe"]["failureThreshold"]:
                    is_ready, failures = False, 0
                    self._report("Running", is_ready)
            elif all(map(self._passes, ("startupProbe", "livenessProbe", "readinessProbe"))):
                is_ready = True
                self._report("Running", is_ready)

    def _passes(self, kind):
        if (probe := self.container.get(kind)) is None:
            return True
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        url = f"http://{self.address}:{ports[probe['httpGet']['port']]}{probe['httpGet']['path']}"
        try:
            return http.get(url, timeout=probe["timeoutSeconds"]).is_success
        except httpx.TransportError:
            return False

    def _terminate(self):
        hooks = self.container.get("lifecycle")
        delay = hooks["preStop"]["sleep"]["seconds"] if hooks else 0
        time.sleep(delay)
        self.sandbox.send_signal(signal.SIGTERM)
        self.sandbox.process.wait(self.spec["terminationGracePeriodSeconds"] - delay)

    def _report(self, phase, is_ready):
        now = datetime.now(UTC).isoformat(timespec="seconds")
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
        self.plane.api.patch(
            f"{PODS}/{self.name}/status",
            json={"status": {"phase": phase, "podIP": self.address, "conditions": [ready]}},
            headers={"Content-Type": "application/merge-patch+json"},
        ).raise_for_status()

    def _command(self):
        default_args = [] if "command" in self.container else json.loads(DOCKERFILE["CMD"])
        command = self.container.get("command", json.loads(DOCKERFILE["ENTRYPOINT"]))
        words = [*command, *self.container.get("args", default_args)]
        for name, value in self.sandbox.environment.items():
            words = [word.replace(f"$({name})", value) for word in words]
        return words

    def _resolve(self, variable):
        match variable.get("valueFrom"):
            case {"fieldRef": {"fieldPath": path}}:
                return {"status.podIP": self.address, "spec.nodeName": self.node}[path]
            case {"secretKeyRef": {"name": name, "key": key}}:
                return self._read_secret(name)[key]
        return variable["value"]

    def _read_secret(self, name):
        data = self.plane.get(f"/api/v1/namespaces/default/secrets/{name}")["data"]
        return {key: b64decode(value).decode() for key, value in data.items()}

    def _prepare(self, volume):
        """Return the directory of a volume. The directory of a claim outlives the pod."""
        path = self.directory / volume["name"]
        if claim := volume.get("persistentVolumeClaim", {}).get("claimName"):
            # This raises unless the claim exists.
            self.plane.get(f"/api/v1/namespaces/default/persistentvolumeclaims/{claim}")
            path = self.plane.directory / "claims" / claim
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, 0, self.spec["securityContext"]["fsGroup"])
        path.chmod(0o2755 if "secret" in volume else 0o2775)
        if secret := volume.get("secret"):
            for key, text in self._read_secret(secret["secretName"]).items():
                (path / key).write_text(text)
                (path / key).chmod(secret["defaultMode"])
        return path
