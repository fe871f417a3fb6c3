"""The table of verbs. A module is loaded when one of its verbs is used, or for the list of all."""

from __future__ import annotations

from importlib import import_module

from coterie.agent.http.operations import TYPES
from coterie.cli.subcommands.common import Subparsers

ELSEWHERE = ""
"""In place of a module, for verbs that `parser.py` or another package adds."""

GROUPS = {
    "start here": {"demo": "demo", "agent": "agent"},
    "the cluster": {"members": "members join tags force-leave", "cluster": "info wait leave"},
    "data": {
        "data": f"{' '.join(TYPES)} names watch drop erase verify",
        "sharded": "sharded shards",
        "cluster": "digest",
        "backups": "backup restore",
    },
    "messages and events": {"messaging": "event query events monitor"},
    "who does it, and how often": {
        "leading": "lead",
        "coordination": "leader owner presence",
        "limits": "limit",
    },
    "services": {"services": "services", "checks": "checks", "render": "render"},
    "operating an agent": {
        "agent": "config",
        "tokens": "keygen token",
        "keys": "keys expel",
        "audit": "audit",
    },
    "diagnosis": {"diagnosis": "doctor top debug", "members": "why reachability rtt"},
    "simulation and benchmarks": {ELSEWHERE: "sim bench"},
    "this command": {ELSEWHERE: "help version", "completion": "completion"},
}
"""The verbs in the order of the help, under its headings: each beside the module in this folder
whose `add` adds it.
"""


def add(subparsers: Subparsers, verb: str) -> None:
    """Add this verb, and others of its module; all verbs if it is unknown."""
    places = [place for group in GROUPS.values() for place in group.items() if place[0]]
    found = [module for module, verbs in places if verb in verbs.split()]
    for module in dict.fromkeys(found or [module for module, _ in places]):
        import_module(f"coterie.cli.subcommands.{module}").add(subparsers)
