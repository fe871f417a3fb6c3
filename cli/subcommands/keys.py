"""The verbs that change the cluster's secrets, and throw members out."""

from __future__ import annotations

import argparse
import json
import logging

from coterie.cli.subcommands.common import (
    Subparsers,
    UsageError,
    add_group,
    add_verb,
    ask_long,
    read,
    show,
    show_table,
)
from coterie.node.log_events import log_event

log = logging.getLogger("coterie")

TIMEOUT = 30.0
"""Seconds in which all members have to confirm a change."""


def add(subparsers: Subparsers) -> None:
    actions = add_group(subparsers, "keys", "list or change the secrets that let members in")
    add_verb(actions, "list", run_list)
    more = add_verb(actions, "add", run_add, timeout=TIMEOUT)
    more.add_argument("file", metavar="FILE", help="the output of `coterie keygen`")
    less = add_verb(actions, "remove", run_remove, timeout=TIMEOUT)
    less.add_argument("id", metavar="ID", help="as `coterie keys list` prints it")
    text = "also while running members need it"
    less.add_argument("--force", action="store_true", help=text)
    expel = add_verb(subparsers, "expel", run_expel, timeout=TIMEOUT)
    expel.add_argument("names", metavar="NAME", nargs="+", help="the name of a member")
    text = "a new secret, the only one from then on: the output of `coterie keygen`"
    expel.add_argument("--secret-file", metavar="FILE", required=True, help=text)
    text = "also while other members are on the same machine"
    expel.add_argument("--force", action="store_true", help=text)


def new_secret(path: str) -> str:
    """The secret in a file, with a warning if it is a passphrase."""
    from coterie.node.config import read_secret  # slow to import
    from coterie.node.key_derivation import as_key

    secret = read_secret(path)
    try:
        text = secret.decode()
    except UnicodeDecodeError:
        raise UsageError(f"{path!r} is not text", remedy="coterie keygen > FILE") from None
    if as_key(secret) is None:
        log.warning(
            "the new secret is not one that `coterie keygen` printed",
            extra=log_event("secret.weak"),
        )
    return text


def run_list(args: argparse.Namespace) -> int:
    """List the valid secrets: who holds each, and who has it in the settings."""
    content = read(args, "v1", "keys")
    rows = [
        (key["id"], ", ".join(key["members"]) or "-", ", ".join(key["settings"]) or "-")
        for key in content["keys"]
    ]
    return show_table(args, content, ("ID", "HELD BY", "IN THE SETTINGS OF"), rows)


def run_add(args: argparse.Namespace) -> int:
    """Let a further secret in, and print its id."""
    body = json.dumps({"secret": new_secret(args.file)})
    content = ask_long(args, "POST", "v1", "keys", body=body)
    return show(args, content, content["id"])


def run_remove(args: argparse.Namespace) -> int:
    """Let nobody in with a secret any more."""
    query = {"force": "true"} if args.force else {}
    return show(args, ask_long(args, "DELETE", "v1", "keys", args.id, query=query), "")


def run_expel(args: argparse.Namespace) -> int:
    """Throw members out for ever, and give all others a new secret.

    It prints those that need it in their settings before their next start.
    """
    secret = new_secret(args.secret_file)
    body = json.dumps({"names": args.names, "secret": secret, "force": args.force})
    content = ask_long(args, "POST", "v1", "members", "expel", body=body)
    outdated = "\n".join(content["outdated"])
    return show(args, content, outdated)
