"""The command ``coterie``: its parser, its errors and its exit codes.

0 done; 1 the thing asked about is false, absent or failed; 2 bad usage; 3 agent not reachable.
Data goes to stdout, everything else to stderr, an error in one line. Verbs of other packages are
found through the entry-point group ``coterie.verbs``; a package is imported only for its own verb.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import Iterator, Sequence

from coterie import __version__
from coterie.agent.client import AgentProblemError, AgentUnreachableError
from coterie.cli import output
from coterie.cli.output import complain, drop_output, refused
from coterie.cli.subcommands.common import UsageError
from coterie.cli.subcommands.parser import USAGE, WELCOME, meant, parser, words_of
from coterie.node.errors import ConfigError, DiskError, NodeError, NotYetError

DONE, FAILED, UNREACHABLE = 0, 1, 3

VARIABLES = ("COTERIE_AGENT", "COTERIE_TOKEN")
"""The variables that the command itself reads."""

NO_REMEDY = ("all", "test", "dev")
"""Extras that have packages of others."""

DISTRIBUTIONS = {"dns": "dnspython", "google": "protobuf", "opentelemetry": "opentelemetry-sdk"}
"""Packages of extras that are imported under another name than they are installed."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command line and return its exit code."""
    arguments = sys.argv[1:] if argv is None else list(argv)
    if not arguments:
        print(WELCOME, end="")
        return DONE
    try:
        args = parse(arguments)
        output.when = args.color or output.WHEN[0]
        for sentence in misspelled():
            complain(sentence)
        code: int = args.run(args)
        if sys.stdout is not None:  # it was closed, as by `>&-`
            sys.stdout.flush()
        return code
    except BrokenPipeError:  # as in `coterie members | head -1`: no error
        drop_output()
        return DONE
    except OSError as error:
        drop_output()
        complain(refused(error))
        return FAILED
    except KeyboardInterrupt:
        return 130
    except UnicodeError as error:
        why = getattr(error, "reason", str(error))
        complain(f"there is text that cannot be encoded ({why}); try: UTF-8")
        return USAGE
    except DiskError:  # the disk has logged it
        return FAILED
    except NodeError as error:
        asked = isinstance(error, AgentProblemError) and error.status == 401
        hint = "; try: --token-file FILE, or COTERIE_TOKEN" if asked else ""
        complain(f"{error}{hint}")
        return exit_code(error)
    except ModuleNotFoundError as error:
        return missing(error)


def misspelled() -> Iterator[str]:
    """What to say of variables that look like one of the command and are none. Those that look like
    a setting of an agent are its own affair.
    """
    for variable in os.environ:
        if variable.startswith("COTERIE_") and variable not in VARIABLES:
            near = meant(variable, VARIABLES, 0.9)
            if near:
                yield f"{variable} has no effect{near}"


def exit_code(error: NodeError) -> int:
    """The exit code for an error; the module's docstring lists them."""
    if isinstance(error, AgentUnreachableError):
        return UNREACHABLE
    if isinstance(error, NotYetError):  # systemd does not start an agent again after a 2
        return FAILED
    if isinstance(error, UsageError | ConfigError):
        return USAGE
    if isinstance(error, AgentProblemError) and error.status == 400:
        return USAGE
    return FAILED


def missing(error: ModuleNotFoundError) -> int:
    """Say which extra a verb needs. A module of coterie itself that is missing is a bug, and raised
    again.
    """
    if error.name == "coterie.bench":
        complain("the benchmarks come with the repository; try: make bench")
        return FAILED
    package = (error.name or "coterie").partition(".")[0]
    if package == "coterie":
        raise error
    extra = extra_with(package)
    if extra is None:
        what, remedy = "coterie is only partly installed", "pip install --force-reinstall coterie"
    else:
        what = f"this verb needs the extra {extra!r}"
        remedy = f"pip install 'coterie[{extra}]'"
    complain(f"{what} ({package} is not installed); try: {remedy}")
    return FAILED


def extra_with(package: str) -> str | None:
    """The extra for users that installs a package; None if it comes with coterie, or with one of
    its dependencies.
    """
    from importlib.metadata import requires

    distribution = DISTRIBUTIONS.get(package, package.replace("_", "-"))
    for line in requires("coterie") or ():
        name, _, marker = line.partition(";")
        extra = marker.replace("'", '"').partition('extra == "')[2].partition('"')[0]
        if extra and extra not in NO_REMEDY and re.split(r"[^\w.-]", name)[0] == distribution:
            return extra
    return None


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse a command line. The options of `add_options` may also stand before the verb, as with
    kubectl or redis-cli; those after it count.
    """
    words = [*words_of(arguments)]
    options = arguments[: len(arguments) - len(words)]
    if words[:1] == ["version"] or {"-V", "--version"} & {*options}:
        return argparse.Namespace(run=run_version, color=None)
    if {"-h", "--help"} & {*options}:  # as in `coterie --help members`
        words = ["help", *words]
    if words[:1] == ["help"]:
        arguments = words = [*words[1:], "--help"]
    top = parser(words[0] if words else "")
    for option in options:  # its value would be taken for the verb
        if (
            option[:2] == "--" != option
            and option.partition("=")[0] not in top._option_string_actions
        ):
            top.refuse([option])
    args = top.parse_args(arguments)
    for name, value in getattr(args, "defaults", {}).items():
        if getattr(args, name) is None:
            setattr(args, name, value)
    return args


def run_version(_: argparse.Namespace) -> int:
    print(f"coterie {__version__}")
    return DONE


if __name__ == "__main__":
    sys.exit(main())
