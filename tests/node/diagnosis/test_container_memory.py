"""Reading a container's memory usage from both versions of cgroups."""

import pytest

from coterie.node.diagnosis import container_memory

VERSIONS = {
    "cgroup": (
        "4:memory",
        "memory.usage_in_bytes",
        "memory.limit_in_bytes",
        "total_",
        2**63 - 4096,
    ),
    "cgroup2": ("0:", "memory.current", "memory.max", "", "max"),
}


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize(("root", "limited"), [("/", "pod/app"), ("/", "pod"), ("/pod/app", "")])
def test_limit_is_found_and_page_cache_is_ignored(tmp_path, monkeypatch, version, root, limited):
    monkeypatch.setattr(container_memory, "PROCESS_DIRECTORY", tmp_path)
    assert container_memory.container_memory() is None
    hierarchy, usage, limit, prefix, unlimited = VERSIONS[version]
    (tmp_path / "cgroup").write_text(f"1:cpu,cpuacct:/other\n{hierarchy}:/pod/app\n")
    (tmp_path / "mountinfo").write_text(f"9 8 0:7 {root} {tmp_path}/fs rw - {version} cgroup rw\n")
    directory = tmp_path / "fs" / limited
    directory.mkdir(parents=True)
    (directory / usage).write_text("900\n")
    (directory / "memory.stat").write_text(f"{prefix}inactive_file 40\n{prefix}active_file 10\n")
    (directory / limit).write_text(f"{unlimited}\n")
    assert container_memory.container_memory() is None
    (directory / limit).write_text("1000\n")
    assert container_memory.container_memory() == (850, 1000)
