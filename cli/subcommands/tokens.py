"""The verbs that make secrets: one for members, and tokens for clients. No agent has to run."""

from __future__ import annotations

import argparse
import sys

from coterie.agent.access.tokens import SCOPES, new
from coterie.cli.output import print_json
from coterie.cli.subcommands.common import Subparsers, UsageError, add_group, add_output


def add(subparsers: Subparsers) -> None:
    text = "print a new secret for a cluster"
    subparsers.add_parser("keygen", help=text, description=text).set_defaults(run=run_keygen)
    actions = add_group(subparsers, "token", "make tokens for clients of an agent")
    text = "print a line for the agent's file, and on stderr the token itself, which is shown once"
    make = actions.add_parser("new", help=text, description=text)
    text = "read (default); write: also change data; admin: also change the cluster"
    make.add_argument("--scope", choices=SCOPES, default=SCOPES[0], help=text)
    text = "only for names that begin so, like shop/"
    make.add_argument("--prefix", metavar="TEXT", default="", help=text)
    make.add_argument("--name", default="", help="what messages call it")
    add_output(make, "json: an object with both")
    make.set_defaults(run=run_new)


def run_keygen(_: argparse.Namespace) -> int:
    """Print 32 random bytes as text."""
    from coterie.node.key_derivation import new_secret

    print(new_secret())
    return 0


def run_new(args: argparse.Namespace) -> int:
    try:
        secret, token = new(args.scope, args.prefix, args.name)
    except ValueError as error:
        raise UsageError(str(error)) from None
    if args.output == "json":
        print_json({"token": secret, "line": token.line()})
        return 0
    print(token.line())
    print(f"the token {token.name}, which is shown only now:\n{secret}", file=sys.stderr)
    return 0
