"""The manifests are valid, match the agent's settings, and support a rolling upgrade."""

import json
import re
import shutil
import subprocess
import sys

import kubernetes_validate
import pytest
import yaml

from coterie import __version__
from coterie.node import Config
from coterie.node.configuration.loading import ENVIRONMENT
from tests.deploy.container import ROOT, instructions
from tests.deploy.pods import manifests
from tests.namespaces import UNSHARE, networks
from tests.releases import later  # noqa: F401

RELEASES = ["1.30", kubernetes_validate.latest_version()]
DIRECTORY = ROOT / "deploy" / "kubernetes"


def load(path):
    return [*yaml.safe_load_all((DIRECTORY / path).read_text())]


@pytest.mark.parametrize("release", RELEASES)
def test_manifests_match_the_kubernetes_schemas(release):
    (agents,) = load("kustomization.yaml")
    for path in (*agents["resources"], "agents/restore.yaml", "embedded/shop.yaml"):
        for resource in load(path):
            kubernetes_validate.validate(resource, release, strict=True)


def test_manifests_use_the_image_of_this_version():
    text = "".join(path.read_text() for path in DIRECTORY.rglob("*") if path.is_file())
    assert {*re.findall(r"coterie(?::|, newTag: )([\w.]+)", text)} == {__version__}


@pytest.mark.skipif(not shutil.which("kubectl"), reason="needs kubectl")
@pytest.mark.parametrize(
    ("base", "expected"),
    [
        ("base", {"COTERIE_JOIN": "a-coterie-b", "COTERIE_AGENT": "a-coterie-api-b"}),
        ("base/embedded", {"SHOP_HOSTS": "a-shop-members-b"}),
    ],
)
def test_overlay_renames_the_services_in_the_environment(tmp_path, base, expected):
    shutil.copytree(DIRECTORY, tmp_path / "base")
    overlay = {"resources": [base], "namePrefix": "a-", "nameSuffix": "-b"}
    (tmp_path / "kustomization.yaml").write_text(yaml.safe_dump(overlay))
    text = subprocess.check_output(["kubectl", "kustomize", tmp_path], text=True, timeout=60)
    assert dict(re.findall(r"name: (\w+)\s+value: (a-\S+)", text)) == expected


def test_network_policy_admits_each_pod_to_its_port_only():
    (policy,), (restore,) = load("agents/network-policy.yaml"), load("agents/restore.yaml")
    _, backup = load("agents/backup.yaml")
    agent = manifests()["StatefulSet"]["spec"]["template"]

    def open_ports(pod):
        return {
            (port["protocol"], port["port"])
            for rule in policy["spec"]["ingress"]
            for peer in rule["from"]
            if "podSelector" in peer
            and peer["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
            for port in rule["ports"]
        }

    assert policy["spec"]["podSelector"]["matchLabels"] == agent["metadata"]["labels"]
    assert open_ports(agent) == {("UDP", 7847)}
    assert open_ports(backup["spec"]["jobTemplate"]["spec"]["template"]) == {("TCP", 7848)}
    assert open_ports(restore) == {("TCP", 7848)}
    assert open_ports({"metadata": {"labels": {}}}) == set()


def test_manifests_are_consistent_with_each_other():
    stateful, service = manifests()["StatefulSet"]["spec"], manifests()["Service"]["spec"]
    labels = stateful["template"]["metadata"]["labels"]
    budget = manifests()["PodDisruptionBudget"]["spec"]
    assert labels == service["selector"] == stateful["selector"]["matchLabels"]
    assert labels == budget["selector"]["matchLabels"]
    assert stateful["serviceName"] == manifests()["Service"]["metadata"]["name"]
    pod = stateful["template"]["spec"]
    (container,) = pod["containers"]
    volumes = {volume["name"] for volume in pod["volumes"] + [
        claim["metadata"] for claim in stateful["volumeClaimTemplates"]
    ]}  # fmt: skip
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    image = dict(instructions((ROOT / "Dockerfile").read_text()))
    assert container["image"] == f"coterie:{__version__}"
    assert volumes == mounts.keys()
    assert mounts["data"] == image["VOLUME"]
    assert str(pod["securityContext"]["runAsUser"]) == image["USER"]


def test_agent_accepts_the_settings_of_the_manifests(tmp_path):
    (container,) = manifests()["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    given = {each["name"]: each.get("value", "10.9.0.2") for each in container["env"]}
    assert given.keys() <= {*ENVIRONMENT, "COTERIE_SECRET_FILE"}
    (tmp_path / "secret").write_text("s")
    config = Config.load(environ=given | {"COTERIE_SECRET_FILE": str(tmp_path / "secret")})
    pod = manifests()["StatefulSet"]["spec"]["template"]["spec"]
    assert pod["terminationGracePeriodSeconds"] > max(config.handover, 25) + 10


@networks
@pytest.mark.long
@pytest.mark.timeout(400)
def test_rolling_upgrade_loses_no_write(tmp_path, later):  # noqa: F811
    """Replace each pod with a pod that has an empty volume and a new address."""
    line = [
        *UNSHARE,
        "--mount",
        "--uts",
        sys.executable,
        "-m",
        "tests.deploy.pods",
        tmp_path,
        later,
    ]
    done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert found.pop("written") > 60
    assert found == {
        "codes": [0, 0, 0],
        "lost": [[], [], []],
        "alive": ["coterie-0", "coterie-1", "coterie-2"],
        "troubles": [],
    }
