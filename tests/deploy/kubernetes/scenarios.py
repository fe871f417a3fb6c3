"""Operates the manifests of `deploy/kubernetes` under real controllers.

The arguments are the name of a scenario, and a directory that contains the images `previous` and
`current`. This program must be PID 1 in new network, mount and PID namespaces, so that it reaches
nothing else and its exit ends every process that it started.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import httpx
import pytest

from coterie import __version__
from tests.deploy.container import ROOT, run
from tests.deploy.kubernetes.control_plane import ControlPlane
from tests.deploy.kubernetes.kubelet import Kubelet, http
from tests.deploy.kubernetes.services import RESOLV_CONF
from tests.deploy.kubernetes.workloads import AgentWorkload, ShopWorkload
from tests.deploy.pods import make_bridge
from tests.waiting import until

STEP_SECONDS = 300


class Application:
    """A StatefulSet or Deployment, and the steps that both scenarios perform on it."""

    def __init__(self, kubelet, kind, name, service, cli):
        self.kubelet, self.plane = kubelet, kubelet.plane
        self.resource, self.name, self.service, self.cli = f"{kind}/{name}", name, service, cli

    @property
    def pods(self):
        return self.kubelet.running(self.name)

    def coterie(self, line):
        return self.pods[-1].sandbox.execute(f"{self.cli} {line}")

    def install_previous_release(self, kustomization):
        """Apply a kustomization through an overlay that selects the previous release's image."""
        overlay = self.plane.directory / "overlay"
        overlay.mkdir()
        content = {
            "resources": [os.path.relpath(ROOT / kustomization, overlay)],
            "images": [{"name": self.name, "newTag": "previous"}],
        }
        (overlay / "kustomization.yaml").write_text(json.dumps(content))
        self.apply(overlay)
        assert __version__ not in self.pods[0].sandbox.execute("coterie --version")

    def apply(self, kustomization):
        self.plane.kubectl(f"apply --validate=strict --kustomize {kustomization}")
        self.plane.kubectl(f"rollout status {self.resource} --timeout={STEP_SECONDS}s")
        self.wait_for_pods(3)

    def scale(self, count):
        self.plane.kubectl(f"scale {self.resource} --replicas={count}")
        self.wait_for_pods(count)

    def wait_for_pods(self, count):
        """Wait until exactly `count` pods run, and the Service sends requests to all of them."""

        def is_settled():
            ready = {host for host, _ in self.kubelet.services.endpoints.get(self.service, ())}
            return len(ready) == count and ready == {pod.address for pod in self.pods}

        until(is_settled, STEP_SECONDS)

    def wait_for_replacement(self, pod):
        until(lambda: pod.has_exited, STEP_SECONDS)
        self.wait_for_pods(3)

    def upgrade(self, kustomization, workload):
        self.apply(kustomization)
        assert all(__version__ in pod.sandbox.execute("coterie --version") for pod in self.pods)
        workload.wait_for_writes()

    def scale_out_and_in(self, workload, is_balanced=lambda: True):
        self.scale(6)
        until(is_balanced, STEP_SECONDS)
        workload.wait_for_writes()
        self.scale(2)
        workload.wait_for_writes()

    def evict_and_kill(self, workload):
        evicted, killed, _ = self.pods
        until(lambda: self.plane.evict(evicted.name), STEP_SECONDS)
        assert not self.plane.evict(killed.name), "the budget allowed a second eviction"
        self.wait_for_replacement(evicted)
        workload.wait_for_writes()
        killed.kill()
        self.wait_for_replacement(killed)
        workload.wait_for_writes()

    def check(self, workload):
        """Check the data of each pod, and that half of its memory request is left for data."""
        self.coterie("wait --for converged --timeout 2m")
        workload.check()
        print(f"found all {len(workload.acknowledged)} acknowledged writes")
        for pod in self.pods:
            used = pod.sandbox.memory_bytes() >> 20
            print(f"{pod.name} uses {used} MiB")
            assert 2 * used < int(pod.container["resources"]["requests"]["memory"].rstrip("Mi"))


def create_secrets(plane, heading):
    """Run the commands with which a section of the guide creates its secrets."""
    section = (ROOT / "docs/how-to/kubernetes.md").read_text().split(f"### {heading}\n")[1]
    block = section.split("```")[1].partition("$ kubectl apply")[0]
    script = "\n".join(re.findall(r"^\$ (?!docker)(.*)", block, re.MULTILINE))
    environment = plane.environment | {
        "PATH": f"{sys.prefix}/bin:{os.environ['PATH']}",
        "PYTHONPATH": str(plane.directory / "current"),
    }
    subprocess.run(["sh", "-ec", script], cwd=plane.directory, env=environment, check=True)


def start_prometheus(plane):
    shutil.copytree(ROOT / "deploy/prometheus", plane.directory / "prometheus")
    with (plane.directory / "prometheus/kubernetes.yml").open("a") as config:
        config.write("global: { evaluation_interval: 5s }\n")
    plane.start(
        "prometheus --config.file=prometheus/kubernetes.yml --storage.tsdb.path=prometheus/data"
        " --web.listen-address=127.0.0.1:9090"
    )


def wait_for_metric(expression):
    """Wait until a PromQL expression has a result."""
    print("waiting for", expression, flush=True)
    url, query = "http://127.0.0.1:9090/api/v1/query", {"query": expression}
    until(lambda: http.get(url, params=query).json()["data"]["result"], STEP_SECONDS)


def check_alerts_and_stop(app):
    """Check that no alert about members is active, and that one is when all pods are gone."""
    targets = "|".join(f"{pod.address}:7849" for pod in app.pods)
    wait_for_metric(f'sum(coterie_ready{{instance=~"{targets}"}}) == 3')
    alerts = "Coterie(NoTargets|AgentDown|MemberMissing|Alone|Minority|NotReady|DataLost)"
    wait_for_metric(f'absent(ALERTS{{alertname=~"{alerts}"}})')
    app.scale(0)
    wait_for_metric('ALERTS{alertname="CoterieNoTargets"}')


def agents(plane, kubelet):
    app = Application(kubelet, "statefulset", "coterie", "coterie-api", "coterie")
    create_secrets(plane, "Agents")
    app.install_previous_release("deploy/kubernetes")
    token = (plane.directory / "app.token").read_text().strip()
    claims = plane.directory / "claims"

    def is_balanced():
        views = [json.loads(pod.sandbox.execute("coterie shards -o json")) for pod in app.pods]
        return all(view["held"] and not view["moving"] for view in views)

    with AgentWorkload(kubelet.services, token) as workload:
        app.upgrade("deploy/kubernetes", workload)
        assert [pod.name for pod in app.pods] == ["coterie-2", "coterie-1", "coterie-0"]
        assert http.get(f"{kubelet.services.urls('coterie-api')[0]}/v1/names").status_code == 401
        app.scale_out_and_in(workload, is_balanced)
        # Only the two remaining pods may supply the data from now on.
        for number in range(2, 6):
            shutil.rmtree(claims / f"data-coterie-{number}")
        app.scale(3)
        app.evict_and_kill(workload)

        backups = claims / "coterie-backups"
        backups.mkdir()
        (backups / "expired.backup").touch()
        os.utime(backups / "expired.backup", (0, 0))
        saved = len(workload.acknowledged)
        workload.wait_for_writes()
        plane.kubectl("create job now --from=cronjob/coterie-backup")
        plane.kubectl(f"wait job/now --for=condition=Complete --timeout={STEP_SECONDS}s")
        (backup,) = backups.iterdir()
    app.check(workload)
    check_alerts_and_stop(app)

    # Lose every volume, and restore the backup. It need not contain the latest writes.
    for volume in claims.glob("data-*"):
        shutil.rmtree(volume)
    app.scale(3)
    assert "orders" not in app.coterie("names")
    plane.kubectl("apply --filename deploy/kubernetes/agents/restore.yaml")
    plane.kubectl(f"wait pod/coterie-restore --for=condition=Ready --timeout={STEP_SECONDS}s")
    (restorer,) = kubelet.running("coterie-restore")
    restorer.sandbox.execute(f"coterie restore /backups/{backup.name}")
    workload.failed += workload.acknowledged[saved:]
    del workload.acknowledged[saved:]
    app.check(workload)


def embedded(plane, kubelet):
    app = Application(kubelet, "deployment", "shop", "shop", "coterie --application shop")
    create_secrets(plane, "Embedded nodes")
    app.install_previous_release("deploy/kubernetes/embedded")
    with ShopWorkload(kubelet.services) as workload:
        app.upgrade("deploy/kubernetes/embedded", workload)
        app.scale_out_and_in(workload)
        app.scale(3)
        # The alerts compare the size of the cluster with its recent median.
        wait_for_metric("job:coterie_alive_members:typical == 6")
        app.evict_and_kill(workload)
    app.coterie("wait --for members=6 --timeout 2m")
    app.check(workload)
    wait_for_metric("count(job_member:coterie_missing_member:replaced) == 2")

    # The workers of one pod must not acknowledge a write by themselves.
    isolated = app.pods[0]
    network = f"--net=/proc/{isolated.sandbox.process.pid}/ns/net"
    for pod in app.pods[1:]:
        run("nsenter", network, "ip", "route", "add", "blackhole", pod.address)
    with pytest.raises(httpx.HTTPStatusError):
        workload.write(f"http://{isolated.address}:8000", "isolated")
    run("nsenter", network, "ip", "route", "flush", "type", "blackhole")
    check_alerts_and_stop(app)


def abort(failure):
    """Fail the scenario because one of its threads has raised an exception."""
    threading.__excepthook__(failure)
    os._exit(1)


def main(scenario, directory):
    is_isolated = os.getpid() == 1 and not run("ip", "route", capture_output=True).stdout
    assert is_isolated, "run this program in new network, mount and PID namespaces"
    threading.excepthook = abort
    os.umask(0o022)
    run("ip", "link", "set", "lo", "up")
    make_bridge()
    # A bridge otherwise borrows the address of a port, which changes when that pod is deleted.
    run("ip", "link", "set", "pods", "address", "02:00:00:00:00:01")
    (directory / "resolv.conf").write_text(RESOLV_CONF)
    run("mount", "--bind", directory / "resolv.conf", "/etc/resolv.conf")
    images = dict.fromkeys(["coterie:previous", "shop:previous"], directory / "previous")
    images |= dict.fromkeys([f"coterie:{__version__}", "shop:1"], directory / "current")
    plane = ControlPlane(directory)
    kubelet = Kubelet(plane, images)
    start_prometheus(plane)
    scenario(plane, kubelet)


if __name__ == "__main__":
    main({"agents": agents, "embedded": embedded}[sys.argv[1]], Path(sys.argv[2]))
