"""The manifests lose no acknowledged write under the real controllers of Kubernetes."""

import compileall
import os
import shutil
import subprocess
import sys

import pytest

from tests.deploy.container import ROOT
from tests.releases import LATEST_RELEASE, PACKAGES, extract_release

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can run the pods as another user"),
    pytest.mark.needs("etcd", "kube-apiserver", "kube-controller-manager", "kubectl"),
    pytest.mark.needs("prometheus", "ip", "openssl"),
    pytest.mark.long,
    pytest.mark.root,
    pytest.mark.timeout(1800),
]


def build_images(directory):
    """Build an image of the latest release and of this source, each with its own application."""
    paths = [*PACKAGES, "examples"]
    extract_release(LATEST_RELEASE, paths, directory / "previous", None)
    for package in paths:
        shutil.copytree(ROOT / package, directory / "current" / package, symlinks=True)
    for image in (directory / "previous", directory / "current"):
        shutil.copy(image / "examples/production.py", image)
        shutil.rmtree(image / "examples")
        compileall.compile_dir(image, quiet=1)


@pytest.mark.parametrize("scenario", ["agents", "embedded"])
def test_operations_lose_no_acknowledged_write(tmp_path, scenario):
    build_images(tmp_path)
    isolate = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]
    program = [sys.executable, "-um", "tests.deploy.kubernetes.scenarios", scenario, tmp_path]
    done = subprocess.run([*isolate, *program], cwd=ROOT, timeout=1700, check=False)
    assert done.returncode == 0, f"the logs of the pods are in {tmp_path / 'pods'}"
