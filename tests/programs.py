"""Third-party programs that tests run, as in `@pytest.mark.needs("nginx")`."""

import os
import shutil

import pytest

DEBIAN = {
    "dig": "bind9-dnsutils",
    "grpc_ruby_plugin": "protobuf-compiler-grpc",
    "ip": "iproute2",
    "mkfs.btrfs": "btrfs-progs",
    "mkfs.ext4": "e2fsprogs",
    "mkfs.xfs": "xfsprogs",
    "nft": "nftables",
    "nsenter": "util-linux",
    "promtool": "prometheus",
    "protoc": "protobuf-compiler",
    "ruby": "ruby-grpc",
    "systemd-analyze": "systemd",
}
"""The Debian packages whose names differ from the names of their programs."""

CONDA_FORGE = {
    "consul": "consul",
    "etcd": "etcd",
    "kube-apiserver": "kubernetes-server",
    "kube-controller-manager": "kubernetes-server",
    "kubectl": "kubernetes-client",
    "traefik": "traefik",
}
"""The packages of the programs that come from conda-forge."""


def need(program: str) -> None:
    """Skip the test if `program` is missing, or fail it in CI, which installs the program."""
    if shutil.which(program):
        return
    source = f"on Debian: apt-get install {DEBIAN.get(program, program)}"
    if program in CONDA_FORGE:
        source = f"micromamba install -c conda-forge {CONDA_FORGE[program]}"
    reason = f"no {program} here; {source}"
    if program in os.environ.get("COTERIE_PROGRAMS", "").split():
        pytest.fail(reason)
    pytest.skip(reason)
