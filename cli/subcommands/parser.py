"""The parser of a command line: the options before a verb, the verb, and what its errors say."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NoReturn

from coterie.cli.output import brief, complain
from coterie.cli.subcommands import registry as verbs
from coterie.cli.subcommands.common import add_options

USAGE = 2
"""The exit code for a command line that makes no sense."""

HABITS = {
    "members": "ls list nodes ps",
    "services": "catalog maint",
    "names": "keys ls list",
    "info": "status inspect ping health cluster",
    "agent": "start run server",
    "leave": "stop",
    "monitor": "log logs",
    "event": "publish broadcast emit trigger",
    "events": "watch subscribe",
    "map": "kv",
    "map get": "get",
    "map put": "put",
    "config check": "validate",
    "kill -HUP PID, or systemctl reload coterie": "reload",
    "counter increment": "inc incr",
    "counter decrement": "decr",
    "increment": "inc incr",
    "decrement": "decr",
    "get": "ls list show keys members smembers values",
    "put": "set",
    "remove": "rm",
    "delete": "del rm unset",
    "drop": "del rm delete",
    "backup": "dump export snapshot",
    "restore": "import",
    "-o json": "--json --format -format",
    "--agent": "--host --url --server --address --addr --endpoint --endpoints -http-addr -rpc-addr",
    "--token-file": "--token",
    "--ca": "--cacert --cafile -ca-file",
    "--color never": "--no-color",
}
"""What other commands call a verb, an action or an option of ours."""

WITH_VALUE = (
    "--agent",
    "--ca",
    "--cert",
    "--key",
    "--token-file",
    "-o",
    "--output",
    "--timeout",
    "--color",
)
"""The options before a verb that are followed by a value."""

OTHER_VERBS = {
    "bench": "measure speed and memory on this machine (in a clone of the repository)",
    "sim": "simulate whole clusters, with faults, in virtual time",
}
"""The help for verbs of other packages, which are not loaded for it."""

WELCOME = """\
coterie: shared state and membership for processes, without a server

Three commands to try first:
  coterie demo                       five agents: kill one, cut them apart, heal
  coterie agent                      run a member here; stop it with Ctrl-C
  coterie counter increment visits   in another terminal: write to the agent

Then try `coterie counter get visits` and `coterie members`.
`coterie --help` lists all verbs, `coterie VERB --help` explains one.
"""


class Help(argparse.HelpFormatter):
    """Help of 80 columns, with one line for each verb. argparse would look up the width of the
    terminal before any verb runs.
    """

    def __init__(self, prog: str) -> None:
        super().__init__(prog, max_help_position=18, width=78)

    def _expand_help(self, action: argparse.Action) -> str:
        text = super()._expand_help(action)
        is_verb = isinstance(action, argparse._SubParsersAction._ChoicesPseudoAction)
        return brief(text) if is_verb else text


class Parser(argparse.ArgumentParser):
    """An argparse parser whose errors are one line, and that takes options between arguments."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**{"formatter_class": Help} | options)
        self.verbs: Mapping[str, Parser] = {}
        """The parsers of the verbs or actions that come next."""

    def add_subparsers(self, **options: Any) -> Any:
        """As in argparse, which would load more for the start of the usage."""
        subparsers = super().add_subparsers(prog=self.prog, **options)
        self.verbs = subparsers.choices
        return subparsers

    def error(self, message: str) -> NoReturn:
        """Print the error with a hint to the help, and exit."""
        complain(f"{message}; try: {self.prog} --help")
        self.exit(USAGE)

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """As in argparse, but the parser of the verb itself refuses what it does not know. So the
        error names the option that was probably meant, and the right help.

        A verb with the default `command` gets all that follows `--` as that, as it is.
        """
        if args and "--" in args and self.get_default("command") is not None:
            at = args.index("--")
            self.set_defaults(command=args[at + 1 :])
            args = args[:at]
        found, rest = super().parse_known_args(args, namespace)
        if rest:
            self.refuse(rest)
        return found, rest

    def refuse(self, arguments: Sequence[str]) -> NoReturn:
        near = meant(arguments[0].partition("=")[0], [*self._option_string_actions])
        if self.get_default("command") is not None and not arguments[0].startswith("-"):
            near = " (a command follows after --)"
        self.error(f"unrecognized arguments: {' '.join(arguments)}{near}")

    def _get_value(self, action: argparse.Action, arg_string: str) -> Any:
        """One of a few words may be written in any letter case."""
        choices = () if action.choices is self.verbs else action.choices or ()
        if arg_string not in choices and arg_string.lower() in choices:
            arg_string = arg_string.lower()
        return super()._get_value(action, arg_string)

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        """Name the verb that was probably meant. argparse would list all of them."""
        if not self.verbs or action.choices is not self.verbs or value in self.verbs:
            super()._check_value(action, value)
            return
        kind = str(action.metavar).lower()
        names = [name for name in self.verbs if not name.startswith("-")]
        near = meant(value, names)
        if not near and "get" in names:
            near = f" (did you mean get {value}?)"
        self.error(f"{value!r} is not {'an' if kind == 'action' else 'a'} {kind}{near}")

    def _match_arguments_partial(
        self, actions: Sequence[argparse.Action], arg_strings_pattern: str
    ) -> list[int]:
        """The number of words that each argument takes. An optional argument may also follow an
        option, as in `coterie event deploy --json 7`; argparse itself can do that from Python 3.13
        on.
        """
        counts = super()._match_arguments_partial(actions, arg_strings_pattern)
        if arg_strings_pattern[sum(counts) :].startswith("O"):
            while counts and not counts[-1]:
                counts.pop()
        return counts


class Top(Parser):
    """The parser of the command itself. Its help has the verbs under their headings."""

    def add_subparsers(self, **options: Any) -> Any:
        """As in `Parser`, whose class the parsers of the verbs have."""
        self._subparsers_action = super().add_subparsers(parser_class=Parser, **options)
        return self._subparsers_action

    def format_help(self) -> str:
        """The usage, the verbs group by group, and the options."""
        formatter = self._get_formatter()
        formatter.add_usage(self.usage, self._actions, self._mutually_exclusive_groups)
        formatter.add_text(self.description)
        listed = {each.dest: each for each in self._subparsers_action._choices_actions}
        groups = {
            heading: [
                listed.pop(verb) for verb in " ".join(group.values()).split() if verb in listed
            ]
            for heading, group in verbs.GROUPS.items()
        }
        groups["other packages"] = [*listed.values()]
        groups["options"] = self._get_optional_actions()
        for heading, actions in groups.items():
            formatter.start_section(heading)
            formatter.add_arguments(actions)
            formatter.end_section()
        return formatter.format_help()


def meant(word: str, known: Sequence[str], alike: float = 0.6) -> str:
    """A question for the one of these words that was probably meant, if any."""
    from difflib import get_close_matches

    near = [ours for ours, others in HABITS.items() if word in others.split()]
    near = [ours for ours in near if ours.split()[0] in (*known, "kill")]
    near += get_close_matches(word, known, 1, alike)
    return f" (did you mean {near[0]}?)" if near else ""


def words_of(arguments: Sequence[str]) -> Iterator[str]:
    """The arguments from the verb on: without the options before it, and their values."""
    words = iter(arguments)
    for word in words:
        if not word.startswith("-"):
            yield word
            yield from words
        elif word in WITH_VALUE:
            next(words, None)


def parser(verb: str) -> Top:
    """The parser for this verb. For an unknown one it has all verbs, but never loads those of other
    packages.
    """
    description = WELCOME.partition("\n")[0]
    top = Top(
        prog="coterie",
        usage="%(prog)s [OPTION ...] VERB ...",
        description=description,
        allow_abbrev=False,
    )
    top.add_argument("-V", "--version", action="store_true", help="print the version")
    add_options(top)
    subparsers = top.add_subparsers(metavar="VERB", required=True)
    verbs.add(subparsers, verb)
    subparsers.add_parser("help", help="explain a verb: `coterie help members`")
    subparsers.add_parser("version", help="print the version")
    if verb not in subparsers.choices:
        _add_others(subparsers, verb)
    return top


def _add_others(subparsers: Any, verb: str) -> None:
    """Add the verbs of other packages, and load that of this name."""
    from importlib.metadata import entry_points

    for entry_point in sorted(entry_points(group="coterie.verbs"), key=lambda entry: entry.name):
        name = entry_point.name
        if verb == name:
            entry_point.load()(subparsers)
        else:
            subparsers.add_parser(name, help=OTHER_VERBS.get(name, f"see `coterie {name} --help`"))
