"""The verbs about members: the list, joining, round trips, tags, diagnostics, force-leave.

A verb that changes something prints nothing, unless JSON is asked for.
"""

from __future__ import annotations

import argparse
import json

from coterie.agent.client import AgentProblemError
from coterie.cli.output import complain, natural, print_json
from coterie.cli.subcommands.common import (
    Subparsers,
    add_group,
    add_verb,
    ask_long,
    pair,
    read,
    show,
    show_table,
    write,
)
from coterie.node.errors import NodeError

TAGS_SHOWN = 60
"""Characters of a member's tags in the table; they may have thousands."""


def add(subparsers: Subparsers) -> None:
    add_verb(subparsers, "members", run_members)
    join = add_verb(subparsers, "join", run_join)
    text = "the gossip address of a member"
    join.add_argument("addresses", metavar="HOST:PORT", nargs="+", help=text)
    rtt = add_verb(subparsers, "rtt", run_rtt)
    rtt.add_argument("a", metavar="A", help="the name of a member")
    rtt.add_argument("b", metavar="B", nargs="?", help="that of another (default: the agent)")
    gone = add_verb(subparsers, "force-leave", run_force_leave)
    gone.add_argument("names", metavar="NAME", nargs="+", help="the name of a member")
    why = add_verb(subparsers, "why", run_why)
    why.add_argument("name", metavar="NAME", help="the name of the member")
    add_verb(subparsers, "reachability", run_reachability)
    actions = add_group(
        subparsers, "tags", "show or change the agent's tags, which all members see"
    )
    add_verb(actions, "get", run_tags_get)
    tags = add_verb(actions, "set", run_tags_set)
    tags.add_argument("tags", metavar="KEY=VALUE", type=pair, nargs="+", help="like role=db")
    tags = add_verb(actions, "delete", run_tags_delete)
    tags.add_argument("keys", metavar="KEY", nargs="+", help="like role")


def run_members(args: argparse.Namespace) -> int:
    """List the members of the cluster."""
    content = read(args, "v1", "members")
    rows = []
    for member in sorted(content["members"], key=lambda member: natural(member["name"])):
        rtt = "-" if member["rtt"] is None else f"{member['rtt'] * 1000:.1f}ms"
        tags = ",".join(f"{key}={value}" for key, value in member["tags"].items()) or "-"
        tags = tags if len(tags) <= TAGS_SHOWN else tags[: TAGS_SHOWN - 1] + "…"
        rows.append((member["name"], member["address"], member["state"], rtt, tags, member["id"]))
    return show_table(args, content, ("NAME", "ADDRESS", "STATE", "RTT", "TAGS", "ID"), rows)


def run_join(args: argparse.Namespace) -> int:
    """Join the cluster of another member; exit code 1 when none answers."""
    body = json.dumps({"addresses": args.addresses})
    content = ask_long(args, "POST", "v1", "members", "join", body=body)
    silent = content.get("silent", [])  # an older agent does not wait
    for address in silent:
        why = f"no member answers at {address} (waited {args.timeout:g} s)"
        complain(f"{why}; try: the gossip address of a running agent, as `coterie info` prints it")
    met = [address for address in content["addresses"] if address not in silent]
    show(args, content, f"joined through {', '.join(met)}" if met else "")
    return 0 if met else 1


def run_rtt(args: argparse.Namespace) -> int:
    """Print the round trip between two members; exit code 1 while it is not known."""
    content = read(args, "v1", "rtt", args.a, *([] if args.b is None else [args.b]))
    return show(args, content, f"{content['rtt'] * 1000:.3f} ms")


def run_force_leave(args: argparse.Namespace) -> int:
    """Say that failed members will not return; the whole cluster then takes them for left.

    All that can be are taken for left, also when one cannot.
    """
    refused = []
    for name in args.names:
        try:
            content = write(args, "POST", "v1", "members", name, "force-leave")
        except AgentProblemError as problem:
            refused.append(problem)
        else:
            show(args, content, f"{content['name']} counts as left")
    if len(refused) > 1:
        raise NodeError("; ".join(map(str, refused)))
    if refused:
        raise refused[0]
    return 0


def run_why(args: argparse.Namespace) -> int:
    """Tell why a member was suspected or declared failed."""
    content = read(args, "v1", "members", args.name, "why")
    if args.output == "json":
        print_json(content)
        return 0
    if not content["cases"]:
        print(f"{content['name']} was never suspected, as far as this agent knows")
    for case in content["cases"]:
        print(case["words"])
    return 0


def run_reachability(args: argparse.Namespace) -> int:
    """List members that do not reach each other; exit code 1 if there are any."""
    content = read(args, "v1", "reachability")
    if not (content["unreached"] or content["silent"]):
        return show(args, content, "every member reaches every other")
    rows = [
        (each["from"], each["to"], "others do" if each["others"] else "no other does")
        for each in content["unreached"]
    ]
    rows += [(name, f"{count} more", "") for name, count in content["more"].items()]
    rows += [(name, "", "did not answer") for name in content["silent"]]
    show_table(args, content, ("MEMBER", "DOES NOT REACH", "BUT"), rows)
    return 1


def run_tags_get(args: argparse.Namespace) -> int:
    """Print all tags."""
    content = read(args, "v1", "tags")
    return show_table(args, content, ("KEY", "VALUE"), content["tags"].items())


def run_tags_set(args: argparse.Namespace) -> int:
    """Set tags, all or none of them."""
    content = write(args, "PUT", "v1", "tags", body=json.dumps(dict(args.tags)))
    return show(args, content, "")


def run_tags_delete(args: argparse.Namespace) -> int:
    """Delete tags.

    They are deleted one by one, up to the first that is absent; then the exit code is 1.
    """
    content = {}
    for key in args.keys:
        content = write(args, "DELETE", "v1", "tags", key)
    return show(args, content, "")
