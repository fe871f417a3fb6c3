"""The boundary between `Node` and its runtime."""

import ast
import inspect
from pathlib import Path

from coterie.node import Node
from coterie.node.coordination.handles import runtime_of
from tests.node.trio_nodes import config


def test_other_modules_use_no_private_members_of_the_node_or_its_runtime():
    node = Node(config("a"))
    names = {*dir(node), *dir(runtime_of(node))}
    private = {name for name in names if name.startswith("_") and not name.startswith("__")}
    package = Path(inspect.getfile(Node)).parent
    accesses = [
        (path.name, each.attr, ast.unparse(each.value).lower().removesuffix("()"))
        for path in package.rglob("*.py")
        if path.name not in ("node.py", "runtime.py")
        for each in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(each, ast.Attribute) and each.attr in private
    ]
    allowed = ("handles.py", "_runtime")
    # The scan must find the allowed access, however its receiver is named.
    assert allowed in {(file, name) for file, name, _ in accesses}
    receivers = ("node", "runtime", "node)")
    uses = {(file, name) for file, name, receiver in accesses if receiver.endswith(receivers)}
    assert uses - {allowed} == set()
