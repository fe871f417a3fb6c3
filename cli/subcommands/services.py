"""The verb `services`."""

from __future__ import annotations

import argparse
import json
from typing import Any

from coterie.cli.output import json_text, printable
from coterie.cli.subcommands.common import (
    Subparsers,
    add_verb,
    client,
    pair,
    read,
    show,
    show_table,
    write,
)
from coterie.cli.subcommands.long_running import items, tell
from coterie.node.errors import NodeError

STATUSES = ("passing", "warning", "critical")

CHECKS = {
    "http": ("URL", "it is healthy while this answers with 2xx"),
    "tcp": ("HOST:PORT", "while this takes connections"),
    "grpc": ("HOST:PORT[/SERVICE]", "while this says SERVING, by gRPC's health checking protocol"),
    "ttl": ("TIME", "while `coterie services report` says so, at least once in this time"),
}
"""The options for a check, each with what it takes and its help."""


def add(subparsers: Subparsers) -> None:
    text = "what programs offer, where, and whether it is healthy"
    verb = add_verb(subparsers, "services", run_list, text)
    actions = verb.add_subparsers(metavar="ACTION")
    text = "print all services, or the instances of one; exit code 1 when it has none"
    action = add_verb(actions, "list", run_list, text)
    action.add_argument("name", nargs="?")
    action.add_argument("--healthy", action="store_true", help="only instances that take requests")
    action.add_argument("--tag", action="append", default=[], help="only instances with this tag")
    _add_register(actions)
    _add_own(add_verb(actions, "deregister", run_deregister, writes=True))
    action = add_verb(actions, "maintenance", run_maintenance, writes=True)
    _add_own(action)
    add_maintenance(action)
    action = add_verb(actions, "report", run_report)
    action.add_argument("name")
    action.add_argument("status", choices=STATUSES)
    action.add_argument("output", nargs="?", default="", help="a line for people")
    action.add_argument("--id", metavar="ID", help="of the instance, where it is not the name")
    action.add_argument("--check", metavar="ID", help="where there are several")
    add_verb(actions, "watch", run_watch, timeout=None).add_argument("name")


def _add_register(actions: Subparsers) -> None:
    action = add_verb(actions, "register", run_register, writes=True)
    _add_own(action)
    action.add_argument("--port", type=int, default=0)
    action.add_argument("--address", metavar="HOST", help="where it is not that of the agent")
    action.add_argument("--tag", metavar="TAG", action="append", default=[])
    action.add_argument("--meta", metavar="KEY=VALUE", type=pair, action="append", default=[])
    action.add_argument("--weight", type=int, default=1, help="its part of the requests")
    add_kinds(action)


def add_kinds(action: argparse.ArgumentParser, *, required: bool = False) -> None:
    """Add the options for a check."""
    kinds = action.add_mutually_exclusive_group(required=required)
    for kind, (what, text) in CHECKS.items():
        kinds.add_argument(f"--{kind}", metavar=what, help=text)
    action.add_argument("--interval", metavar="TIME", help="between two checks (default: 10s)")


def kind_of(args: argparse.Namespace) -> dict[str, str]:
    """The check that these options ask for; empty without one."""
    kinds = {kind: getattr(args, kind) for kind in CHECKS if getattr(args, kind) is not None}
    return kinds | ({"interval": args.interval} if kinds and args.interval else {})


def add_maintenance(action: argparse.ArgumentParser) -> None:
    """Add the options that begin and end a maintenance."""
    action.add_argument("--reason", metavar="TEXT", default="", help="why")
    action.add_argument("--off", action="store_true", help="it takes requests again")


def _add_own(action: argparse.ArgumentParser) -> None:
    action.add_argument("name")
    action.add_argument("--id", metavar="ID", help="of the instance (default: the name)")


def run_list(args: argparse.Namespace) -> int:
    """Print a line for each service, or for each instance of one."""
    if getattr(args, "name", None) is not None:
        return _list_instances(args)
    content = read(args, "v1", "services")
    rows = [
        (each["name"], f"{each['healthy']}/{each['instances']}", ", ".join(each["tags"]) or "-")
        for each in content["services"]
    ]
    return show_table(args, content, ("NAME", "HEALTHY", "TAGS"), rows)


def _list_instances(args: argparse.Namespace) -> int:
    with client(args) as agent:
        query = {"healthy": "true" if args.healthy else None, "tag": args.tag}
        content = agent.request("GET", "v1", "services", args.name, query=query)
    if not content["instances"]:
        raise NodeError(f"no member has such an instance of {args.name!r}")
    return show_table(args, content, HEADER, map(row, content["instances"]))


HEADER = ("ID", "MEMBER", "ADDRESS", "STATUS", "TAGS", "OUTPUT")


def row(instance: dict[str, Any]) -> tuple[str, ...]:
    checks = instance["checks"]
    if instance["status"] != "passing":
        checks = checks + instance.get("machine_checks", [])  # an older agent has none
    bad = [check for check in checks if check["status"] == instance["status"]]
    bad.sort(key=lambda check: check["kind"] != "member")  # it has failed, and the others are old
    why = instance["maintenance"]
    return (
        instance["id"],
        instance["member"],
        endpoint(instance),
        instance["status"],
        ", ".join(instance["tags"]) or "-",
        "maintenance " + why
        if why is not None
        else (bad[0]["output"] or bad[0]["notes"] if bad else "") or "-",
    )


def endpoint(instance: dict[str, Any]) -> str:
    """``host:port``, with the brackets that IPv6 needs."""
    host = instance["address"]
    host = f"[{host}]" if ":" in host else host
    return f"{host}:{instance['port']}" if instance["port"] else host


def run_register(args: argparse.Namespace) -> int:
    """Offer a service at this agent; the same id replaces it."""
    body = {
        "port": args.port,
        "address": args.address,
        "tags": args.tag,
        "meta": dict(args.meta),
        "weight": args.weight,
    }
    if check := kind_of(args):
        body["check"] = check
    return show(args, write(args, "PUT", *_path(args), body=json.dumps(body)), "")


def run_deregister(args: argparse.Namespace) -> int:
    """No longer offer a service that was registered at this agent."""
    return show(args, write(args, "DELETE", *_path(args)), "")


def run_maintenance(args: argparse.Namespace) -> int:
    """Take a service of this agent out of what is healthy, until it is switched off again."""
    path = *_path(args), "maintenance"
    if args.off:
        return show(args, write(args, "DELETE", *path), "")
    return show(args, write(args, "PUT", *path, body=json.dumps({"reason": args.reason})), "")


def run_report(args: argparse.Namespace) -> int:
    """Say how a service of this agent is, for its check of the kind ttl."""
    check = args.check or f"service:{args.id or args.name}"
    body = json.dumps({"status": args.status, "output": args.output})
    return show(args, write(args, "PUT", *_path(args), "checks", check, body=body), "")


def _path(args: argparse.Namespace) -> tuple[str, ...]:
    return "v1", "services", args.name, args.id or args.name


def run_watch(args: argparse.Namespace) -> int:
    """Print the instances of a service, and again after each change, until Ctrl-C."""
    path = "v1", "services", args.name
    for event in items(args, lambda agent: agent.stream(*path, watch="true")):
        if args.output == "json":
            tell(json_text(event))
        else:
            lines = [printable("  ".join(row(each))) for each in event["instances"]]
            tell("\n".join([*(lines or ["no instance"]), ""]))
    return 0
