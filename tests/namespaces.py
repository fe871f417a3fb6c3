"""Marks the tests that create a network namespace."""

import os
import shutil
import subprocess

import pytest

UNSHARE = ["unshare", *([] if os.geteuid() == 0 else ["--map-root-user"]), "--net"]


def can_create_namespaces():
    if shutil.which("unshare") is None or shutil.which("ip") is None:
        return False
    return (
        subprocess.run([*UNSHARE, "ip", "link"], capture_output=True, check=False).returncode == 0
    )


networks = pytest.mark.skipif(
    not can_create_namespaces(),
    reason="network namespaces require Linux, ip and sufficient privileges",
)
