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
    assert "_runtime" in private
    package = Path(inspect.getfile(Node)).parent
    uses = {
        (path.name, each.attr)
        for path in package.rglob("*.py")
        if path.name not in ("node.py", "runtime.py")
        for each in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(each, ast.Attribute) and each.attr in private
        if ast.unparse(each.value).lower().removesuffix("()").endswith(("node", "runtime", "node)"))
    }
    assert uses <= {("handles.py", "_runtime")}
