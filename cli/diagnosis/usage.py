"""Builds the table of `coterie top`, computing rates from two samples of the members' counters."""

from collections.abc import Mapping, Sequence
from typing import Any

from coterie.cli.output import natural_sort_key
from coterie.node.configuration.durations import NS

POLL_INTERVAL_SECONDS = 1.0
"""The time between samples. Each sample queries all members."""

HEADER = ("NAME", "STATE", "RTT", "CPU", "MEMORY", "LATE", "IN/S", "OUT/S", "WRITES/S", "ENTRIES")
"""`LATE` is the mean delay of a member's timers. `IN/S` and `OUT/S` count datagrams."""

Members = Sequence[Mapping[str, Any]]


def rows(before: Members, after: Members) -> list[tuple[str, ...]]:
    """Return one row per member, starting with the members that are not alive."""
    previous = {member["name"]: member["vitals"] for member in before}
    ordered = sorted(after, key=lambda m: (m["state"] == "alive", natural_sort_key(m["name"])))
    return [_row(member, previous.get(member["name"])) for member in ordered]


def _row(member: Mapping[str, Any], before: Mapping[str, int] | None) -> tuple[str, ...]:
    rtt = "-" if member["rtt"] is None else f"{member['rtt'] * 1000:.1f}ms"
    now: Mapping[str, int] | None = member["vitals"]
    identity = (member["name"], member["state"], rtt)
    if now is None:
        return identity + ("-",) * (len(HEADER) - len(identity))
    memory = f"{now['memory'] / 2**20:,.0f}M"
    entries = f"{now['entries']:,}"
    if before is None or before["cpu"] > now["cpu"] or now["clock"] <= before["clock"]:
        # Rates are unknown if the member is new, has restarted, or its clock moved backward.
        return (*identity, "-", memory, "-", "-", "-", "-", entries)
    delta = {key: now[key] - before[key] for key in now}
    seconds = delta["clock"] / NS
    late = delta["late"] / max(delta["timers"], 1) / 1e6
    return (
        *identity,
        f"{delta['cpu'] / delta['clock']:.1%}",
        memory,
        f"{late:.1f}ms",
        f"{delta['received'] / seconds:,.0f}",
        f"{delta['sent'] / seconds:,.0f}",
        f"{delta['writes'] / seconds:,.0f}",
        entries,
    )
