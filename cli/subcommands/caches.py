"""The `caches` subcommand: the size and the use of the frameworks' caches."""

import argparse
from collections.abc import Mapping
from typing import Any

from coterie.cli.subcommands.common import Subparsers, add_subcommand, read, show_table

COLUMNS = ("entries", "max_entries", "bytes", "max_bytes", "hits", "misses", "evictions")


def add(subparsers: Subparsers) -> None:
    parser = add_subcommand(subparsers, "caches", run_caches)
    parser.add_argument("name", nargs="?", help="show only this cache, such as 'django cache'")
    parser.add_argument("--largest", metavar="N", help="list the N largest keys of each cache")


def run_caches(args: argparse.Namespace) -> int:
    """Show the size, hits and evictions of each cache."""
    content = read(args, "v1", "caches", name=args.name, largest=args.largest)
    caches = content["caches"]
    if args.largest is None:
        header = ["NAME", "STORAGE", *map(str.upper, COLUMNS), "HIT_RATE"]
        return show_table(args, content, header, map(_row, caches))
    rows = [
        (cache["name"], str(entry["bytes"]), entry["key"])
        for cache in caches
        for entry in cache["largest"]
    ]
    return show_table(args, content, ("NAME", "BYTES", "KEY"), rows)


def _row(cache: Mapping[str, Any]) -> list[str]:
    reads = cache["hits"] + cache["misses"]
    numbers = ("-" if cache[column] is None else str(cache[column]) for column in COLUMNS)
    hit_rate = f"{cache['hits'] / reads:.1%}" if reads else "-"
    return [cache["name"], cache["storage"], *numbers, hit_rate]
