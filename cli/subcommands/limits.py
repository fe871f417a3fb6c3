"""The `limit` subcommand: cluster-wide rate limiting."""

import argparse

from coterie.cli.subcommands.common import (
    Subparsers,
    add_group,
    add_subcommand,
    blocking_request,
    show,
)


def add(subparsers: Subparsers) -> None:
    text = "enforce a cluster-wide rate limit"
    actions = add_group(subparsers, "limit", text)
    hit = add_subcommand(actions, "hit", run_hit, timeout=1.0, keyed=True)
    hit.add_argument("name")
    hit.add_argument(
        "key", nargs="?", default="", help="what to count separately, such as a user ID"
    )
    hit.add_argument("--rate", metavar="N", required=True, help="maximum number of hits per window")
    text = "window length, such as 60 or 1h"
    hit.add_argument("--per", metavar="TIME", required=True, help=text)
    hit.add_argument("-n", metavar="N", help="number of hits to record (default: 1)")
    text = "never exceed the limit, even in a partition; the agent needs the names of all members"
    hit.add_argument("--exact", action="store_true", help=text)


def run_hit(args: argparse.Namespace) -> int:
    """Record a hit for KEY; exits with 0 if it is allowed, or with 1 if the limit is reached."""
    query = {"rate": args.rate, "per": args.per, "n": args.n}
    query["exact"] = "true" if args.exact else None
    content = blocking_request(args, "POST", "v1", "limits", args.name, args.key, query=query)
    show(args, content, "")
    return 0 if content["admitted"] else 1
