"""Regenerates the last part of docs/reference/cli.md from the parsers of the command line."""

import argparse
import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain, groupby
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from coterie.cli.subcommands.argparse_internals import (
    options_by_flag,
    positional_arguments,
    subcommand_help_entries,
)
from coterie.cli.subcommands.parser import Parser, build_parser
from coterie.cli.subcommands.registry import GROUPS
from coterie.node.configuration.settings import OPTIONS

PAGE = Path(__file__).parent.parent / "docs" / "reference" / "cli.md"

MARKER = "<!-- `python tools/cli_reference.py` generates the rest of this page. -->\n"

SAME_OPTIONS = {"coterie config show": "agent", "coterie config check": "agent"}
"""Actions whose description refers to the options of another subcommand."""

AGENT_COMMAND = "coterie agent"
"""The subcommand whose flags are settings, which settings.md describes."""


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


class Item(NamedTuple):
    """The description of one argument."""

    syntax: str
    text: str
    flag: str
    """The longest flag of an option, or "" for a positional argument."""


def read_items(arguments: Iterable[argparse.Action]) -> list[Item]:
    """Return an item for each option, and for each positional argument with a help text."""
    items = []
    for argument in dict.fromkeys(arguments):
        if argument.help != argparse.SUPPRESS and (argument.help or argument.option_strings):
            text = format_text((argument.help or "") % vars(argument))
            flag = max(argument.option_strings, key=len, default="")
            items.append(Item(format_argument(argument), text, flag))
    return items


def format_items(items: Iterable[Item]) -> str:
    """Return `items` as a list, in which neighbors with the same text appear as one range."""
    lines = []
    for text, group in groupby(items, key=attrgetter("text")):
        first, *others = group
        names = f"`{first.syntax}`"
        if others:
            separator = ", " if len(others) == 1 else " to "
            names += f"{separator}`{others[-1].syntax}`"
        lines.append(f"* {names}: {text}" if text else f"* {names}")
    return "\n".join(lines)


def name_of(parser: Parser) -> str:
    """Return the name of a subcommand or an action, such as "get" for `coterie counter get`."""
    return parser.prog.rpartition(" ")[2]


def options_of(parser: Parser) -> list[argparse.Action]:
    """Return each option of `parser` once, even if the option has several flags."""
    return list(dict.fromkeys(options_by_flag(parser).values()))


def positionals_of(parser: Parser) -> list[argparse.Action]:
    """Return the positional arguments of `parser`, except the argument that selects an action."""
    return [each for each in positional_arguments(parser) if each.nargs != argparse.PARSER]


def with_actions(parser: Parser, summary: str) -> Iterator[tuple[Parser, str]]:
    """Yield `parser` and then the parsers of its actions, each with its summary."""
    yield parser, summary
    for entry in subcommand_help_entries(parser):
        yield from with_actions(parser.subcommands[entry.dest], entry.help or "")


def own_items(parser: Parser, common: list[Item]) -> list[Item]:
    """Return the items of `parser` that neither `common` nor another place describes."""
    omitted = common
    options = options_of(parser)
    if other := SAME_OPTIONS.get(parser.prog):
        omitted = read_items(options_of(build_parser(other).subcommands[other]))
    elif parser.prog == AGENT_COMMAND:
        options = [option for option in options if option.dest not in OPTIONS]
    items = read_items(positionals_of(parser) + options)
    return [shorten(item, common) for item in items if item not in omitted]


def shorten(item: Item, common: list[Item]) -> Item:
    """Reduce the text of `item` to its default, if only the default differs from a common item."""
    meaning, _, default = item.text.partition(" (default: ")
    for other in common:
        if other.syntax == item.syntax and other.text.startswith(f"{meaning} (default: "):
            return item._replace(text=f"defaults to {default.removesuffix(')')}")
    return item


def find_shared(parsers: Iterable[Parser], common: list[Item]) -> list[Item]:
    """Return the descriptions that several of `parsers` have, except those of common options."""
    common_flags = {item.flag for item in common}
    counts = Counter(item for parser in parsers for item in own_items(parser, common))
    return [
        item
        for item, count in counts.items()
        if count > 1 and item.text and item.flag not in common_flags
    ]


def format_usage(parser: Parser, shared_flags: list[str]) -> str:
    """Return the usage line of `parser`, which starts with the name of the subcommand or action."""
    name = name_of(parser)
    if parser.usage and not parser.subcommands:
        return parser.usage % {"prog": name}
    required = [option for option in options_of(parser) if option.required]
    arguments = [format_argument(argument) for argument in positionals_of(parser) + required]
    return " ".join([name, *arguments, *(f"[{flag}]" for flag in shared_flags)])


def describe(parser: Parser, summary: str, common: list[Item], shared: list[Item]) -> Iterator[str]:
    """Yield the paragraphs for one subcommand or action."""
    items = own_items(parser, common)
    usage = format_usage(parser, [item.flag for item in items if item.flag and item in shared])
    summary = format_text(summary).removesuffix(".")
    if parser.prog == f"coterie {usage}":
        # The usage line would only repeat the heading.
        yield f"{summary[0].upper()}{summary[1:]}."
    else:
        yield f"**`{usage}`**: {summary}."
    if described := [item for item in items if item not in shared]:
        yield format_items(described)
    if parser.prog == AGENT_COMMAND:
        settings = [option for option in options_of(parser) if option.dest in OPTIONS]
        flags = ", ".join(f"`{format_argument(option)}`" for option in settings)
        yield f"[Settings](settings.md) describes the other flags: {flags}."


def describe_group(summaries: dict[str, str], common: list[Item]) -> Iterator[str]:
    """Yield the paragraphs for the subcommands whose names are the keys of `summaries`."""
    commands = {
        name: dict(with_actions(build_parser(name).subcommands[name], summary))
        for name, summary in summaries.items()
    }
    shared = find_shared(chain.from_iterable(commands.values()), common)
    if shared:
        yield "Shared arguments:"
        yield format_items(shared)
    descriptions = {
        parser: "\n\n".join(describe(parser, summary, common, shared))
        for parsers in commands.values()
        for parser, summary in parsers.items()
    }
    # Several data types have identical actions, such as `get` and `delete`.
    shared_actions = [text for text, count in Counter(descriptions.values()).items() if count > 1]
    if shared_actions:
        yield "Shared actions:"
        yield from shared_actions
    for name, (subcommand, *actions) in commands.items():
        yield f"### {name}"
        yield descriptions[subcommand]
        referenced = [action for action in actions if descriptions[action] in shared_actions]
        if referenced:
            names = ", ".join(f"`{name_of(action)}`" for action in referenced)
            yield f"Shared actions: {names}."
        for action in actions:
            if action not in referenced:
                yield descriptions[action]


def paragraphs() -> Iterator[str]:
    """Yield the common options, and then the subcommands in the groups of `coterie --help`."""
    root = build_parser("")
    summaries = {entry.dest: entry.help or "" for entry in subcommand_help_entries(root)}
    # `coterie info` has no options of its own.
    common = read_items(options_of(root.subcommands["info"]))
    yield "## Common options"
    yield "Subcommands that use an agent accept these options. Streams have no `--timeout`."
    yield format_items(common)
    yield (
        "The usage line of an action omits its subcommand, as in `get NAME` for"
        " `coterie counter get NAME`. Each section starts with what its subcommands share."
    )
    for heading, group in GROUPS.items():
        yield f"## {heading.capitalize()}"
        names = " ".join(group.values()).split()
        yield from describe_group({name: summaries[name] for name in names}, common)


def updated_page() -> str:
    """Return the text of the page, with its generated part replaced by a current one."""
    introduction = PAGE.read_text("utf-8").partition(MARKER)[0]
    # The help of `--agent` shows this variable as its default.
    with patch.dict(os.environ, COTERIE_AGENT=""):
        return f"{introduction}{MARKER}\n" + "\n\n".join(paragraphs()) + "\n"


if __name__ == "__main__":
    PAGE.write_text(updated_page(), "utf-8")
