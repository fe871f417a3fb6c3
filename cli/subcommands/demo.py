"""The verb `demo`."""

from __future__ import annotations

import argparse

from coterie.cli.subcommands.common import Subparsers


def add(subparsers: Subparsers) -> None:
    text = "show a cluster of five agents: kill one, cut it, heal it"
    demo = subparsers.add_parser("demo", help=text, description=text)
    demo.add_argument("--keep", action="store_true", help="leave the agents running at the end")
    demo.set_defaults(run=run_demo)


def run_demo(args: argparse.Namespace) -> int:
    from coterie.cli.demo import run

    return run(keep=args.keep)
