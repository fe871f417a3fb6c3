"""Containers of the image form one cluster, also after one is killed and recreated."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from tests.deploy.container import ROOT
from tests.deploy.image import OWN, build
from tests.namespaces import networks

MISSING = [tool for tool in ("buildah", "debootstrap") if shutil.which(tool) is None]


@networks
@pytest.mark.long
@pytest.mark.root
@pytest.mark.timeout(1800)
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can build an image without an engine")
@pytest.mark.skipif(bool(MISSING), reason=f"not installed: {' and '.join(MISSING)}")
def test_killed_container_rejoins_with_its_volume(tmp_path):
    build(tmp_path)
    line = [*OWN, sys.executable, "-m", "tests.deploy.image", tmp_path]
    done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {
        "checks": [0, 0, 0],
        # The recreated container keeps its name instead of becoming container-4.
        "members": ["container-1", "container-2", "container-3"],
        "kept": {"before": 1, "meanwhile": 2},
    }
    shutil.rmtree(tmp_path)
