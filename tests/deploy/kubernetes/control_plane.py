"""Runs etcd, the API server and the controllers of Kubernetes in the current network namespace."""

import json
import os
import secrets
import shlex
import ssl
import subprocess

import httpx

from tests.deploy.container import ROOT
from tests.waiting import until

BRIDGE = "10.9.0.1"
SERVER = "https://127.0.0.1:6443"
PODS = "/api/v1/namespaces/default/pods"
CONTROLLERS = "statefulset,deployment,replicaset,job,disruption,endpointslice,serviceaccount"


class ControlPlane:
    """A control plane whose files, including its kubeconfig, are in `directory`."""

    def __init__(self, directory):
        self.directory = directory
        token, certificate = secrets.token_hex(), directory / "apiserver.crt"
        (directory / "users.csv").write_text(f"{token},test,test,system:masters\n")
        cluster = {"server": SERVER, "certificate-authority": str(certificate)}
        kubeconfig = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (directory / "kubeconfig").write_text(json.dumps(kubeconfig))
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(directory),
            "KUBECONFIG": str(directory / "kubeconfig"),
        }
        assert self.start("openssl genrsa -out accounts.key 2048").wait() == 0
        self.start("etcd --unsafe-no-fsync --data-dir=etcd")
        self.start(
            "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1"
            f" --advertise-address={BRIDGE} --endpoint-reconciler-type=none --cert-dir=."
            " --token-auth-file=users.csv --service-cluster-ip-range=10.10.0.0/24"
            f" --service-account-issuer={SERVER} --service-account-key-file=accounts.key"
            " --service-account-signing-key-file=accounts.key"
        )
        until(certificate.exists, 120)
        until(lambda: self._run_kubectl("get --raw /readyz").returncode == 0, 180)
        self.api = httpx.Client(
            base_url=SERVER,
            headers={"Authorization": f"Bearer {token}"},
            verify=ssl.create_default_context(cafile=certificate),
            trust_env=False,
            timeout=60,
        )
        self.start(
            "kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
            f" --controllers={CONTROLLERS}"
        )
        self.kubectl("label namespace default pod-security.kubernetes.io/enforce=restricted")

    def start(self, line):
        """Start a program, which runs until the PID namespace ends."""
        command = shlex.split(line)
        with (self.directory / f"{command[0]}.log").open("w") as log:
            return subprocess.Popen(
                command, cwd=self.directory, env=self.environment, stdout=log, stderr=log
            )

    def _run_kubectl(self, line):
        command = ["kubectl", "--kubeconfig", self.environment["KUBECONFIG"], *shlex.split(line)]
        return subprocess.run(
            command, cwd=ROOT, env=self.environment, capture_output=True, text=True, check=False
        )

    def kubectl(self, line):
        """Run kubectl in the root of the repository, and return its output."""
        print("kubectl", line, flush=True)
        done = self._run_kubectl(line)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def get(self, path):
        return self.api.get(path).raise_for_status().json()

    def evict(self, name):
        """Request the eviction of a pod, and return whether the disruption budget allowed it."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        response = self.api.post(f"{PODS}/{name}/eviction", json=eviction)
        assert response.status_code in (201, 429), response.text
        return response.is_success
