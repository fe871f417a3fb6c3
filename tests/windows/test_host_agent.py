"""Tests that `HostAgent` runs a node in each worker on Windows."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "win32", reason="tests the fallback for Windows")

SETTINGS = """
import subprocess, sys
from coterie import Config
from coterie.adapters import HostAgent, shared_node, use
from coterie.adapters.cachelib import CoterieCache

def configure():
    use(HostAgent(Config.local({application!r}, **{settings!r})))

configure()
"""


def run_worker(directory, code, **settings):
    source = SETTINGS.format(application=f"fallback {directory}", settings=settings)
    (directory / "site_settings.py").write_text(source, "utf-8")
    program = f"import sys; sys.path.insert(0, {str(directory)!r})\nfrom site_settings import *\n"
    command = [sys.executable, "-c", program + code]
    result = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
    assert result.returncode == 0, result.stderr
    return result


def test_data_survives_a_reload_without_warnings(tmp_path):
    settings = {"data_dir": str(tmp_path / "data"), "observer": True}
    first = run_worker(tmp_path, "CoterieCache().set('key', 'value', 0)", **settings)
    second = run_worker(tmp_path, "print(CoterieCache().get('key'))", **settings)
    assert second.stdout == "value\n"
    assert first.stderr == second.stderr == ""


def test_second_import_of_the_settings_keeps_the_node(tmp_path):
    code = "node = shared_node()\nconfigure()\nassert shared_node() is node"
    run_worker(tmp_path, code, data_dir=str(tmp_path / "data"))


def test_each_warning_appears_once_for_a_server_and_its_workers(tmp_path):
    code = f"""
configure()
subprocess.run([sys.executable, "-c", "import site_settings"], cwd={str(tmp_path)!r}, check=True)
"""
    settings = {
        "bind": "127.0.0.1:7900",
        "http": "127.0.0.1:7901",
        "health": "127.0.0.1:7902",
        "audit": "audit.log",
        "services": {"web": {"port": 8000}},
    }
    lines = run_worker(tmp_path, code, **settings).stderr.splitlines()
    assert [line.partition(" has no effect")[0] for line in lines] == [
        "`http`",
        "`health`",
        "`audit`",
        "`services`",
        "the port of `bind`",
    ]
