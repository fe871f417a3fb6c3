"""The verb `checks`: those of machines, which count for all services there."""

from __future__ import annotations

import argparse
import json

from coterie.cli.subcommands.common import Subparsers, add_verb, read, show, show_table, write
from coterie.cli.subcommands.services import STATUSES, add_kinds, add_maintenance, kind_of


def add(subparsers: Subparsers) -> None:
    text = "what decides whether a machine and its services are healthy"
    verb = add_verb(subparsers, "checks", run_list, text)
    actions = verb.add_subparsers(metavar="ACTION")
    add_verb(actions, "list", run_list, "print the checks of the machines of all members")
    action = add_verb(actions, "register", run_register, writes=True)
    action.add_argument("id")
    add_kinds(action, required=True)
    add_verb(actions, "deregister", run_deregister, writes=True).add_argument("id")
    action = add_verb(actions, "report", run_report)
    action.add_argument("id")
    action.add_argument("status", choices=STATUSES)
    action.add_argument("output", nargs="?", default="", help="a line for people")
    action = add_verb(actions, "maintenance", run_maintenance, writes=True)
    add_maintenance(action)


def run_list(args: argparse.Namespace) -> int:
    content = read(args, "v1", "checks")
    rows = [
        (each["member"], each["id"], each["status"], each["output"] or each["notes"] or "-")
        for each in content["checks"]
    ]
    return show_table(args, content, ("MEMBER", "ID", "STATUS", "OUTPUT"), rows)


def run_register(args: argparse.Namespace) -> int:
    """Add a check of this agent's machine; the same id replaces it."""
    return show(args, write(args, "PUT", *_path(args), body=json.dumps(kind_of(args))), "")


def run_deregister(args: argparse.Namespace) -> int:
    """Remove a check of this agent's machine."""
    return show(args, write(args, "DELETE", *_path(args)), "")


def run_report(args: argparse.Namespace) -> int:
    """Say how this agent's machine is, for a check of the kind ttl."""
    body = json.dumps({"status": args.status, "output": args.output})
    return show(args, write(args, "PUT", *_path(args), "report", body=body), "")


def run_maintenance(args: argparse.Namespace) -> int:
    """Take all services of this agent out of what is healthy, until it is switched off again."""
    if args.off:
        return show(args, write(args, "DELETE", "v1", "maintenance"), "")
    body = json.dumps({"reason": args.reason})
    return show(args, write(args, "PUT", "v1", "maintenance", body=body), "")


def _path(args: argparse.Namespace) -> tuple[str, ...]:
    return "v1", "checks", args.id
