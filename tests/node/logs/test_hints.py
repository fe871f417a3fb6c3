"""The commands that messages suggest work when they are pasted."""

import ast
import re
import shlex
import tomllib
from pathlib import Path

import pytest

from coterie.node.logs.hints import REQUIREMENTS, add_options_to_hints, install_command

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize("extra", REQUIREMENTS)
def test_install_command_names_the_packages_of_the_extra(extra):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    packages = project["optional-dependencies"][extra] if extra else project["dependencies"]
    assert shlex.split(install_command(extra)) == ["pip", "install", *packages]


def test_every_extra_that_a_message_names_has_an_install_command():
    named = set()
    for package in ("node", "agent", "cli", "sim", "adapters"):
        for path in (ROOT / package).rglob("*.py"):
            named.update(re.findall(r"install_command\(['\"](\w+)", path.read_text("utf-8")))
    assert "sim" in named
    assert named <= REQUIREMENTS.keys()


def test_no_message_installs_coterie_from_pypi():
    pattern = re.compile(r"pip install (--\S+ )?['\"]?coterie(?!\S* @)")
    for package in "adapters agent bench cli coterie examples node sim".split():
        for path in (ROOT / package).rglob("*.py"):
            for node in ast.walk(ast.parse(path.read_text("utf-8"))):
                if isinstance(node, ast.Constant) and isinstance(node.value, str):
                    assert not pattern.search(node.value), path


def test_options_are_added_only_to_commands_that_contact_a_member():
    unchanged = "coterie is old; run coterie keygen, `coterie agent` or `coterie --agent a info`"
    text = add_options_to_hints(f"{unchanged}; run coterie keys list", ["--application", "a b"])
    assert text == f"{unchanged}; run coterie keys list --application 'a b'"
    text = add_options_to_hints("`coterie why a,b` or `coterie lead x -- ls`", ["--agent", "h"])
    assert text == "`coterie why a,b --agent h` or `coterie lead x --agent h -- ls`"
