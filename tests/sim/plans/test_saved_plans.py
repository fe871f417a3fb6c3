"""Tests for loading plan files, including files saved by text editors."""

import json

import pytest

from coterie.sim.plans.plan import PlanError
from coterie.sim.plans.saved_plans import load

TOML = 'nodes = 3\r\nseconds = 7\r\n[[steps]]\r\nat = 2\r\ndo = "crash"\r\nnode = "n1"\r\n'
JSON = json.dumps({"nodes": 3, "seconds": 7, "steps": [{"at": 2, "do": "crash", "node": "n1"}]})


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le"])
@pytest.mark.parametrize(("name", "text"), [("a.toml", TOML), ("a.TOML", TOML), ("a.json", JSON)])
def test_plan_loads_from_common_unicode_encodings(tmp_path, name, text, encoding):
    file = tmp_path / name
    file.write_bytes(text.encode(encoding))
    plan = load(file).plan
    assert (plan.nodes, plan.seconds, plan.steps[0].do) == (3, 7, "crash")


@pytest.mark.parametrize("name", ["a.toml", "a.json"])
@pytest.mark.parametrize("content", [b"", b"\n \r\n", b"\xef\xbb\xbf"])
def test_empty_file_is_rejected(tmp_path, name, content):
    (tmp_path / name).write_bytes(content)
    with pytest.raises(PlanError, match=r"a\.(toml|json): is empty"):
        load(tmp_path / name)


def test_file_without_settings_is_rejected(tmp_path):
    (tmp_path / "a.toml").write_text("# nodes = 3\n")
    (tmp_path / "a.json").write_text("{}")
    for name in ("a.toml", "a.json"):
        with pytest.raises(PlanError, match="has no settings"):
            load(tmp_path / name)


def test_latin1_file_is_rejected(tmp_path):
    (tmp_path / "a.toml").write_bytes("# Käfer\nnodes = 3\n".encode("latin-1"))
    with pytest.raises(PlanError, match=r"a\.toml: .*codec can't decode"):
        load(tmp_path / "a.toml")
