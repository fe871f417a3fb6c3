"""Regenerates the last part of docs/reference/cli.md from the parsers of the command line."""

from __future__ import annotations

import argparse
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from unittest.mock import patch

from coterie.cli.subcommands.argparse_internals import (
    options_by_flag,
    positional_arguments,
    subcommand_help_entries,
)
from coterie.cli.subcommands.parser import Parser, build_parser
from coterie.cli.subcommands.registry import GROUPS

PAGE = Path(__file__).parent.parent / "docs" / "reference" / "cli.md"

MARKER = "<!-- `python tools/cli_reference.py` generates the rest of this page. -->\n"

SAME_OPTIONS = {"coterie config show": "agent", "coterie config check": "agent"}
"""Actions whose description refers to the options of another subcommand."""


def format_argument(argument: argparse.Action) -> str:
    """Return the syntax of `argument`. The format of argparse varies between Python versions."""
    choices = "|".join(map(str, argument.choices or ()))
    value = argument.metavar or choices or argument.dest.upper()
    value = value if isinstance(value, str) else " ".join(value)
    forms: dict[object, str] = {
        0: "",
        "?": f"[{value}]",
        "*": f"[{value} ...]",
        "+": f"{value} ...",
    }
    return f"{', '.join(argument.option_strings)} {forms.get(argument.nargs, value)}".strip()


def format_text(text: str) -> str:
    """Return a help text as one line of Markdown."""
    line = " ".join(text.split())
    return re.sub(r"(`.*?`)|[*\[<]", lambda found: found[1] or f"&#{ord(found[0])};", line)


def format_items(arguments: Iterable[argparse.Action]) -> list[str]:
    """Return a list item for each option, and for each positional argument with a help text."""
    items = []
    for argument in dict.fromkeys(arguments):
        if argument.help != argparse.SUPPRESS and (argument.help or argument.option_strings):
            text = format_text((argument.help or "") % vars(argument))
            items.append(f"* `{format_argument(argument)}`: {text}".removesuffix(": "))
    return items


def describe(parser: Parser, summary: str, omitted: list[str]) -> Iterator[str]:
    """Yield the paragraphs for a subcommand and its actions, without the items in `omitted`."""
    options = list(dict.fromkeys(options_by_flag(parser).values()))
    positional = [each for each in positional_arguments(parser) if each.nargs != argparse.PARSER]
    required = [option for option in options if option.required]
    usage = " ".join([parser.prog, *map(format_argument, positional + required)])
    if parser.usage and not parser.subcommands:
        usage = parser.usage % {"prog": parser.prog}
    yield f"**`{usage}`**: {format_text(summary).removesuffix('.')}."
    if other := SAME_OPTIONS.get(parser.prog):
        omitted = format_items(options_by_flag(build_parser(other).subcommands[other]).values())
    if items := [item for item in format_items(positional + options) if item not in omitted]:
        yield "\n".join(items)
    for entry in subcommand_help_entries(parser):
        yield from describe(parser.subcommands[entry.dest], entry.help or "", omitted)


def paragraphs() -> Iterator[str]:
    """Yield the common options, and then the subcommands in the groups of `coterie --help`."""
    root = build_parser("")
    summaries = {entry.dest: entry.help or "" for entry in subcommand_help_entries(root)}
    # `coterie members` has no options of its own.
    common = format_items(options_by_flag(root.subcommands["members"]).values())
    yield "## Common options"
    yield "Subcommands that use an agent accept these options. Streams have no `--timeout`."
    yield "\n".join(common)
    for heading, group in GROUPS.items():
        yield f"## {heading.capitalize()}"
        for name in " ".join(group.values()).split():
            yield f"### {name}"
            yield from describe(build_parser(name).subcommands[name], summaries[name], common)


def updated_page() -> str:
    """Return the text of the page, with its generated part replaced by a current one."""
    introduction = PAGE.read_text("utf-8").partition(MARKER)[0]
    # The help of `--agent` shows this variable as its default.
    with patch.dict(os.environ, COTERIE_AGENT=""):
        return f"{introduction}{MARKER}\n" + "\n\n".join(paragraphs()) + "\n"


if __name__ == "__main__":
    PAGE.write_text(updated_page(), "utf-8")
