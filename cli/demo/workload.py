"""The data that the demo writes, and the expected result.

Every write is also applied to `Expected`, a model made of plain Python values with no replication.
The result of each write must therefore be independent of the order in which the agents' messages
arrive. An element is removed only on the agent that added it or after all agents have received it,
and when both sides of a partition write the same key, one write clearly happens later.
"""

import importlib.metadata
import json
import re
import shutil
import subprocess
from collections import Counter
from dataclasses import dataclass, field
from itertools import batched
from pathlib import Path
from typing import Any

from coterie.agent.client import Client
from coterie.cli.demo.cluster import DemoError

MAP_BATCH_ENTRIES = 25
"""The number of map entries per request."""

README_WORD_COUNT = 300
"""The number of README words to count. Each distinct word is a counter, and writing it or reading
it back from an agent takes a separate request.
"""

SESSIONS_PER_AGENT = 30
"""The number of elements that each agent adds to the set. Every third element is then removed."""


@dataclass(slots=True)
class Expected:
    """The expected data, computed independently of the cluster and updated by several threads."""

    packages: dict[str, Any] = field(default_factory=dict)
    settings: dict[str, Any] = field(default_factory=dict)
    online: set[str] = field(default_factory=set)
    increments: list[tuple[str, int]] = field(default_factory=list)

    def counters(self) -> Counter[str]:
        """Return the total of each counter.

        Threads append to `increments` because updating a shared total could lose increments.
        """
        totals: Counter[str] = Counter()
        for name, n in self.increments:
            totals[name] += n
        return totals


def installed_packages() -> dict[str, Any]:
    """Return this host's dpkg packages, or the installed Python packages if there are none."""
    if (query := shutil.which("dpkg-query")) is not None:
        form = "${Package}:${Architecture}\\t${Version}\\t${Installed-Size}\\n"
        listing = subprocess.run([query, "-W", "-f", form], capture_output=True, check=False)
        lines = listing.stdout.decode(errors="replace").splitlines()
        rows = [line.split("\t") for line in lines]
        packages = {name: {"version": version, "kib": int(kib or 0)} for name, version, kib in rows}
        if packages:
            return packages
    return {
        distribution.name: {"version": distribution.version}
        for distribution in importlib.metadata.distributions()
    }


def readme_words() -> list[str]:
    """Return the words of coterie's README, from the checkout or from the package metadata."""
    for directory in Path(__file__).parents[2], Path.cwd():
        readme = directory / "README.md"
        if readme.is_file():
            return words(readme.read_text(encoding="utf-8", errors="replace"))
    return words(str(importlib.metadata.metadata("coterie")["Description"]))


def words(text: str) -> list[str]:
    """Split `text` into lowercase words."""
    return re.findall(r"[a-z]+(?:'[a-z]+)?", text.lower())


def put_packages(client: Client, share: dict[str, Any], expected: Expected) -> None:
    """Put one agent's share of the packages into the map."""
    items = list(share.items())
    for part in batched(items, MAP_BATCH_ENTRIES):
        body = json.dumps(dict(part))
        client.request("PUT", "v1", "maps", "packages", body=body)
    expected.packages.update(share)


def count_words(client: Client, share: list[str], expected: Expected) -> None:
    """Increment a counter for each word in `share`."""
    for word, times in Counter(share).items():
        increment(client, f"word:{word}", times, expected)


def increment(client: Client, name: str, n: int, expected: Expected) -> None:
    client.request("POST", "v1", "counters", name, body=json.dumps({"increment": n}))
    expected.increments.append((name, n))


def churn_sessions(client: Client, name: str, expected: Expected) -> None:
    """Add elements to the shared set and remove some of them, like users logging in and out."""
    for number in range(SESSIONS_PER_AGENT):
        add(client, f"{name}/{number}", expected)
        if number % 3 == 2:
            remove(client, f"{name}/{number - 1}", expected)


def add(client: Client, element: str, expected: Expected) -> None:
    client.request("PUT", "v1", "sets", "online", element)
    expected.online.add(element)


def remove(client: Client, element: str, expected: Expected) -> None:
    client.request("DELETE", "v1", "sets", "online", element)
    expected.online.discard(element)


def put(client: Client, key: str, value: Any, expected: Expected) -> None:
    client.request("PUT", "v1", "maps", "settings", key, body=json.dumps(value))
    expected.settings[key] = value


def delete(client: Client, key: str, expected: Expected) -> None:
    client.request("DELETE", "v1", "maps", "settings", key)
    del expected.settings[key]


def check(client: Client, name: str, expected: Expected) -> None:
    """Raise `DemoError` if the data on the agent `name` differs from `expected`."""
    compare(name, "packages", client.get("v1", "maps", "packages")["value"], expected.packages)
    compare(name, "settings", client.get("v1", "maps", "settings")["value"], expected.settings)
    online = client.get("v1", "sets", "online")["value"]
    compare(name, "online", sorted(online), sorted(expected.online))
    totals = expected.counters()
    names = client.get("v1", "names")["names"]
    counters = [key for key, kind in names.items() if kind == "counter"]
    compare(name, "list of counters", sorted(counters), sorted(totals))
    for counter, total in totals.items():
        compare(name, counter, client.get("v1", "counters", counter)["value"], total)


def compare(name: str, label: str, actual: Any, expected: Any) -> None:
    """Raise a `DemoError` that shows the first difference between `actual` and `expected`."""
    if actual == expected:
        return
    if isinstance(actual, dict):
        key = next(k for k in sorted(actual | expected) if actual.get(k) != expected.get(k))
        actual = {key: actual.get(key)}
        expected = {key: expected.get(key)}
    elif isinstance(actual, list):
        extra = set(actual) - set(expected)
        missing = set(expected) - set(actual)
        actual = sorted(extra)[:5]
        expected = sorted(missing)[:5]
    raise DemoError(f"{label} differs on {name}", why=f"expected {expected!r}, got {actual!r}")
