"""The verb `completion`: what a shell offers at Tab.

The script for a shell calls this verb again at each Tab, with the words after `--`. So all shells
offer the same: verbs, actions and options as the parser has them, and names that the agent knows.
"""

from __future__ import annotations

import argparse
import re
import shlex
from collections.abc import Sequence
from typing import Any

from coterie.agent.http.operations import TYPES
from coterie.cli.output import brief, printable
from coterie.cli.subcommands.common import Subparsers, client
from coterie.node.errors import NodeError

FILES = 4
"""The exit code that tells a shell to offer files."""

ANSWER_SECONDS_MAX = 0.5
"""Limit on the seconds that the agent has for its names: a person waits."""

KEYS_MAX = 1000
"""The most keys that are offered at a time: shells show no more without a question."""

SCRIPTS = {
    "bash": """\
_coterie() {
    local found word
    COMPREPLY=()
    found=$("$1" completion bash -- "$COMP_WORDBREAKS" "${COMP_LINE:0:COMP_POINT}" 2> /dev/null)
    [ $? -eq 4 ] && compopt -o default
    while IFS= read -r word; do
        [ -n "$word" ] && COMPREPLY+=("$word")
    done <<< "$found"
}
complete -F _coterie coterie
""",
    "zsh": """\
#compdef coterie
_coterie() {
    local found code
    found=$($words[1] completion zsh -- "${(@Q)words[2,CURRENT-1]}" "${(Q)PREFIX}" 2> /dev/null)
    code=$?
    if [[ $code -eq 4 ]]; then
        _files
    elif [[ -n $found ]]; then
        found=("${(@f)found}")
        _describe coterie found
    fi
}
if [[ $zsh_eval_context[-1] == loadautofunc ]]; then _coterie; else compdef _coterie coterie; fi
""",
    "fish": """\
function __coterie
    set -l words (commandline -opc)
    set -l found ($words[1] completion fish -- $words[2..] "$(commandline -ct)" 2> /dev/null)
    if test $status -eq 4
        __fish_complete_path (commandline -ct)
    else if count $found > /dev/null
        printf '%s\\n' $found
    end
end
complete -c coterie -f -a '(__coterie)'
""",
}

Candidates = dict[str, str]
"""What may come next, and what it is."""


def add(subparsers: Subparsers) -> None:
    text = "print what makes a shell complete `coterie` at Tab"
    description = f"""{text}:
  bash: eval "$(coterie completion bash)" in ~/.bashrc
  zsh:  eval "$(coterie completion zsh)" in ~/.zshrc, after compinit
  fish: coterie completion fish > ~/.config/fish/completions/coterie.fish"""
    verb = subparsers.add_parser(
        "completion",
        help=text,
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    verb.add_argument("shell", choices=SCRIPTS, help="the shell")
    verb.set_defaults(run=run_completion, command=())


def run_completion(args: argparse.Namespace) -> int:
    """Print the script; or what may come next, one line each, as its shell wants it."""
    if not args.command:
        print(SCRIPTS[args.shell], end="")
        return 0
    *words, last = args.command
    quote = ""
    if args.shell == "bash":  # only the whole line has the words as they were typed
        words, quote = split(last)
    elif args.shell == "fish":
        words += split(f"coterie {last}")[0]
    else:
        words.append(last)
    found = candidates(words)
    if found is None:
        return FILES
    begun = words[-1]
    for word, text in found.items():
        if not word.startswith(begun) or not word.isprintable():
            continue
        if args.shell == "bash":
            print(for_bash(word, begun, quote, args.command[0]))
        elif args.shell == "zsh":
            print(re.sub(r"([\\:])", r"\\\1", word) + f":{printable(text)}")
        else:
            print(f"{word}\t{printable(text)}")
    return 0


def split(line: str) -> tuple[list[str], str]:
    """The words of a command line after the first, the last one as far as it was typed; and the
    quote that is open.
    """
    for quote in "", '"', "'":
        try:
            words = shlex.split(line + quote)
        except ValueError:
            continue
        if not quote and shlex.split(f"{line}x") != [*words[:-1], f"{words[-1]}x"]:
            words.append("")
        return words[1:], quote
    return [""], ""


def for_bash(word: str, begun: str, quote: str, breaks: str) -> str:
    """The part of a word that bash puts in. It keeps what was typed up to a `:` or `=`."""
    kept = 0
    if not quote:
        kept = max((begun.rfind(c) + 1 for c in ":=" if c in breaks), default=0)
        return re.sub(r"([^\w@%+=:,./-])", r"\\\1", word[kept:])
    return word.replace("'", r"'\''") if quote == "'" else re.sub(r'(["$`\\])', r"\\\1", word)


def candidates(words: Sequence[str]) -> Candidates | None:
    """What may follow all but the last of these words; None for files."""
    from coterie.cli.subcommands.parser import parser, words_of

    before = words[1 if words[0] == "help" else 0 : -1]
    place = Place(parser(next(iter(words_of(before)), "")))
    for word in before:
        place.pass_by(word)
    return place.offered(words[-1])


class Place:
    """A place in a command line: which parser reads the next word, and as what."""

    def __init__(self, parser: argparse.ArgumentParser) -> None:
        self._verbs: list[str] = []
        self._given: dict[str, str] = {}
        """Options and arguments by their names in the parser."""
        self._command = False
        self._enter(parser)

    def _enter(self, parser: argparse.ArgumentParser) -> None:
        self._parser = parser
        self._arguments = parser._get_positional_actions()
        self._option: argparse.Action | None = None

    def pass_by(self, word: str) -> None:
        """Go on behind this word."""
        if self._option is not None:
            self._given[self._option.dest] = word
            self._option = None
        elif word == "--":
            self._command = True
        elif word.startswith("-") and len(word) > 1:
            name, equals, value = word.partition("=")
            option = self._parser._option_string_actions.get(name)
            if option is not None and equals:
                self._given[option.dest] = value
            elif option is not None and option.nargs != 0:
                self._option = option
        elif self._arguments:
            argument = self._arguments[0]
            if isinstance(argument, argparse._SubParsersAction):
                self._verbs.append(word)
                if word in argument.choices:
                    self._enter(argument.choices[word])
                else:
                    self._arguments = []
                return
            self._given[argument.dest] = word
            if argument.nargs not in ("+", "*"):
                self._arguments = self._arguments[1:]

    def offered(self, begun: str) -> Candidates | None:
        """What may come here; None for files."""
        if self._command:
            return None
        if self._option is not None:
            return self._values(self._option, begun)
        if begun.startswith("-"):
            return {
                name: brief(action.help)
                for name, action in self._parser._option_string_actions.items()
                if name.startswith("--") and action.help != argparse.SUPPRESS
            }
        return self._values(self._arguments[0], begun) if self._arguments else {}

    def _values(self, action: argparse.Action, begun: str) -> Candidates | None:
        if isinstance(action, argparse._SubParsersAction):
            return {each.dest: brief(each.help) for each in action._choices_actions}
        if action.choices is not None:
            return dict.fromkeys(map(str, action.choices), "")
        if action.metavar in ("FILE", "DIR"):
            return None
        try:
            return self._known(action.dest, begun)
        except (NodeError, ValueError, KeyError):
            return {}

    def _known(self, dest: str, begun: str) -> Candidates:
        """Names that the agent knows, for an argument or option."""
        where = f"{self._verbs[0] if self._verbs else ''} {dest}"
        if where in MEMBERS:
            members = self._ask("members")["members"]
            return {member["name"]: member["state"] for member in members}
        if where in NAMES:
            kind = NAMES[where]
            names: Candidates = self._ask("names", prefix=begun)["names"]
            return {name: each for name, each in names.items() if kind in ("", each)}
        if where == "map key":
            path = "maps", self._given["name"]
            return dict.fromkeys(self._ask(*path, prefix=begun, limit=str(KEYS_MAX))["value"], "")
        if where in TOPICS:
            return dict.fromkeys(self._ask("topics", prefix=begun)[TOPICS[where]], "")
        if where == "tags keys":
            tags: Candidates = self._ask("tags")["tags"]
            return tags
        return {}

    def _ask(self, *path: str, **query: str) -> dict[str, Any]:
        names = "agent", "ca_file", "cert_file", "key_file", "token_file"
        given = argparse.Namespace(**{name: self._given.get(name) for name in names})
        with client(given, ANSWER_SECONDS_MAX) as agent:
            return agent.get("v1", *path, **query)


MEMBERS = ("rtt a", "rtt b", "why name", "force-leave names", "query node")
"""The arguments, each after its verb, that are names of members."""

TOPICS = {"event topic": "broadcasts", "query topic": "queries"}
"""Those that are topics of messages."""

NAMES = {f"{kind} name": kind for kind in TYPES} | dict.fromkeys(
    ("watch name", "drop name", "erase name", "names prefix"), ""
)
"""Those that are names of data, with their type."""
