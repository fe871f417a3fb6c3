"""Shared by the verbs that talk to an agent: their options, the request, the printed answer."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from coterie.agent.client import DEFAULT_AGENT, Client
from coterie.cli.output import WHEN, is_terminal, print_json, print_table, printable
from coterie.node.durations import seconds
from coterie.node.errors import NodeError

Subparsers = Any  # argparse keeps the type of this private
Run = Callable[[argparse.Namespace], int]

REQUEST_TIMEOUT = 5.0

TIMEOUT_MAX = 365 * 86400.0
"""The longest `--timeout` in seconds: some systems count no further than a few centuries."""


class UsageError(NodeError):
    """The command line makes no sense. No request was sent."""


def add_group(subparsers: Subparsers, verb: str, text: str) -> Subparsers:
    """Add a verb that is followed by an action, and return the parsers of its actions."""
    parser = subparsers.add_parser(verb, help=text, description=text)
    return parser.add_subparsers(metavar="ACTION", required=True)


def add_verb(
    subparsers: Subparsers,
    verb: str,
    run: Run,
    text: str | None = None,
    *,
    timeout: float | None = REQUEST_TIMEOUT,
    writes: bool = False,
) -> argparse.ArgumentParser:
    """Add a verb or an action, with the options that all have. Its help is `text`, or the first
    paragraph of the docstring of `run`. One that runs until it is interrupted has no time-out.
    """
    if text is None:
        said = " ".join((run.__doc__ or "").partition("\n\n")[0].split())
        text = said[:1].lower() + said[1:].removesuffix(".")
    parser: argparse.ArgumentParser = subparsers.add_parser(verb, help=text, description=text)
    add_options(parser, argparse.SUPPRESS, timeout)
    parser.set_defaults(defaults={"output": "table", "timeout": timeout})
    if writes:
        text = "return when that many members hold the change, this agent included"
        parser.add_argument("--acks", metavar="N|majority|all", help=text)
    parser.set_defaults(run=run)
    return parser


def add_options(
    parser: argparse.ArgumentParser, default: Any = None, timeout: float | None = REQUEST_TIMEOUT
) -> None:
    """Add the options for talking to an agent. A verb has them with `SUPPRESS` as their default, so
    that those before the verb are kept.
    """
    agent = os.environ.get("COTERIE_AGENT") or DEFAULT_AGENT
    where = f"host:port, https://host:port or unix:PATH (default: {agent})"
    text = f"the agent to talk to: {where}"
    parser.add_argument("--agent", metavar="ADDRESS", default=default, help=text)
    for name, text in (
        ("ca", "the authority of an https:// agent (default: those that this system trusts)"),
        ("cert", "a certificate for an agent that asks for one"),
        ("key", "its key (default: in the file of --cert)"),
        ("token", "the token for an agent that asks for one (default: that in COTERIE_TOKEN)"),
    ):
        flag = f"--{name}-file" if name == "token" else f"--{name}"
        parser.add_argument(  # many verbs have an argument `key`
            flag, metavar="FILE", dest=f"{name}_file", default=default, help=text
        )
    text = "print a table (default), or the objects of the HTTP interface"
    add_output(parser, text, default)
    text = "auto (default): in a terminal, unless NO_COLOR is set"
    parser.add_argument("--color", choices=WHEN, default=default, help=text)
    if timeout is not None:
        text = "how long to wait, like 2s or 500ms"
        text += "" if default is None else f" (default: {timeout:g}s)"
        parser.add_argument("--timeout", metavar="TIME", type=time_of, default=default, help=text)


def add_output(
    parser: argparse.ArgumentParser, text: str | None, default: Any = argparse.SUPPRESS
) -> None:
    """Add the option for JSON."""
    choices = ("json", "table")
    parser.add_argument("-o", "--output", choices=choices, default=default, help=text)


def time_of(text: str) -> float:
    """The type of an option that is a length of time, in seconds."""
    try:
        time = seconds(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if time > TIMEOUT_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} is longer than a year")
    return time


def pair(text: str, form: str = "KEY=VALUE") -> tuple[str, str]:
    """Two texts with a ``=`` between them; `form` is what an error calls them."""
    key, equals, value = text.partition("=")
    if not (key and equals):
        raise argparse.ArgumentTypeError(f"{text!r} is not {form}")
    return key, value


def client(args: argparse.Namespace, timeout: float | None = None) -> Client:
    """A client of the agent in ``--agent``, else in ``COTERIE_AGENT``, else on the default port.
    ``http://`` may be left out, and with a certificate ``https://``.
    """
    agent = args.agent or os.environ.get("COTERIE_AGENT") or DEFAULT_AGENT
    files = {name: getattr(args, f"{name}_file") for name in ("ca", "cert", "key")}
    if "://" not in agent and not agent.startswith("unix:"):
        agent = f"{'https' if any(files.values()) else 'http'}://{agent}"
    timeout = args.timeout if timeout is None else timeout
    if not timeout:
        raise UsageError("no agent answers within 0 s", remedy="--timeout 5s")
    try:
        return Client(agent, timeout=timeout, token=token(args.token_file), **files)
    except ValueError as error:
        raise UsageError(str(error)) from None


def token(path: str | None) -> str | None:
    """The token in a file, else in the environment, without the white space around it."""
    if path is None:
        return os.environ.get("COTERIE_TOKEN", "").strip() or None
    try:
        with open(path, encoding="utf-8-sig") as file:
            text = file.read().strip()
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", None) or "it is not text"
        raise UsageError(f"cannot read {path!r}", why=why) from None
    if len(text.split()) != 1:
        remedy = "a file with the token alone, which `coterie token new` shows"
        raise UsageError(f"{path!r} has no token", remedy=remedy)
    return text


def read(args: argparse.Namespace, *path: str, **query: str | None) -> dict[str, Any]:
    with client(args) as agent:
        return agent.get(*path, **query)


def write(
    args: argparse.Namespace,
    method: str,
    *path: str,
    body: str | None = None,
    headers: Mapping[str, str] | None = None,
) -> dict[str, Any]:
    """Change something. With ``--acks``, wait until that many members hold it, or time is up."""
    acks, ttl = getattr(args, "acks", None), getattr(args, "ttl", None)
    if acks is not None:
        query = {"acks": acks, "ttl": ttl}
        return ask_long(args, method, *path, body=body, query=query, headers=headers)
    with client(args) as agent:
        return agent.request(method, *path, body=body, query={"ttl": ttl}, headers=headers)


def ask_long(
    args: argparse.Namespace,
    method: str,
    *path: str,
    body: str | None = None,
    query: Mapping[str, Any] = {},
    headers: Mapping[str, str] | None = None,
) -> dict[str, Any]:
    """Ask for something that may take the whole time-out; the answer needs some more."""
    query = {**query, "timeout": f"{args.timeout}s"}
    with client(args, args.timeout + REQUEST_TIMEOUT) as agent:
        return agent.request(method, *path, body=body, query=query, headers=headers)


def show_table(
    args: argparse.Namespace, content: Any, header: Sequence[str], rows: Iterable[Sequence[str]]
) -> int:
    """Print the answer as JSON if that was asked for, else these rows."""
    if args.output == "json":
        print_json(content)
    else:
        print_table(header, rows)
    return 0


def show(args: argparse.Namespace, content: dict[str, Any], text: str) -> int:
    """Print the answer as JSON if that was asked for, else the text. A terminal gets its lines
    without control characters, which are data and no commands.
    """
    if args.output == "json":
        print_json(content)
    elif text:
        lines = map(printable, text.split("\n")) if is_terminal(sys.stdout) else [text]
        print("\n".join(lines))
    return 0
