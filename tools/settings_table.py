"""Regenerates the table in docs/reference/settings.md from the fields of `Settings`."""

import ast
import inspect
import re
import textwrap
from dataclasses import MISSING, Field, fields
from itertools import pairwise
from pathlib import Path
from typing import Any

from coterie.node.configuration.settings import OPTIONS, Option, Settings, Syntax

PAGE = Path(__file__).parent.parent / "docs" / "reference" / "settings.md"

HEADER = """\
| Setting | Type | Default | Meaning |
| --- | --- | --- | --- |
"""

TOML_TYPES = {
    "bool": "boolean",
    "float": "number",
    "int": "integer",
    "Mapping": "table",
    "Sequence": "list",
    "str": "string",
}
"""The name in TOML of each Python type that a configuration file can express."""


def read_docstrings() -> dict[str, str]:
    """Return the docstring of each field. Python does not keep these, so parse the source."""
    (definition,) = ast.parse(inspect.getsource(Settings)).body
    assert isinstance(definition, ast.ClassDef)
    docstrings = {}
    for statements in pairwise(definition.body):
        match statements:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(ast.Constant(str(text))):
                docstrings[name] = text
    return docstrings


def format_meaning(option: Option, docstring: str) -> str:
    """Return the help text of `option`, or else the first sentence of `docstring`."""
    # The help text of a secret describes the flag, which takes a file instead of the value.
    if not option.summary or option.syntax is Syntax.SECRET:
        text = " ".join(docstring.split()).replace("``", "`")
        return re.split(r"\.(?: |$)", text)[0]
    # Markdown would read the asterisk in a pattern such as OTEL_* as emphasis.
    return option.summary[0].upper() + option.summary[1:].replace("*", r"\*")


def format_type(annotation: str) -> str:
    """Return the TOML types that a field with `annotation` accepts."""
    outer_types = (part.partition("[")[0] for part in annotation.split(" | "))
    return ", ".join(TOML_TYPES[name] for name in outer_types if name in TOML_TYPES)


def format_default(setting: Field[Any]) -> str:
    """Return the default of `setting` in TOML syntax, or "" if it is unset, empty or computed."""
    default = setting.default
    if default in (MISSING, None, ()):
        return ""
    if isinstance(default, str):
        return f'`"{default}"`'
    return f"`{str(default).lower().removesuffix('.0')}`"


def format_row(setting: Field[Any], docstring: str) -> str:
    """Return the table row of `setting`."""
    option = OPTIONS[setting.name]
    default = format_default(setting)
    bare_default = default.strip('`"')
    cells = [
        f"`{setting.name}`",
        "seconds" if "timedelta" in str(setting.type) else format_type(str(setting.type)),
        default,
        format_meaning(option, docstring).removesuffix(f" (default: {bare_default})"),
    ]
    return f"| {' | '.join(cells)} |\n"


def format_sources() -> str:
    """Return the paragraph that says which settings have a variable or a flag."""
    *others, last = [f"`{name}`" for name, option in OPTIONS.items() if not option.has_variable]
    text = (
        "Each setting has a variable with its name, such as `COTERIE_DATA_DIR`,"
        f" except {', '.join(others)} and {last}."
        " Most settings also have a flag, which `coterie help agent` lists."
    )
    return textwrap.fill(text, width=120)


def updated_page() -> str:
    """Return the text of the page, with a current table and a current paragraph below it."""
    docstrings = read_docstrings()
    rows = "".join(format_row(setting, docstrings[setting.name]) for setting in fields(Settings))
    before, rest = PAGE.read_text("utf-8").split(HEADER)
    _old_rows, _old_sources, after = rest.split("\n\n", 2)
    return f"{before}{HEADER}{rows}\n{format_sources()}\n\n{after}"


if __name__ == "__main__":
    PAGE.write_text(updated_page(), "utf-8")
