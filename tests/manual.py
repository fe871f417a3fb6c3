"""Extracts the code blocks and the programs from the manual."""

import re
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).parent.parent

SINGLE_PROGRAM_PAGES = {
    "docs/how-to/caches.md",
    "docs/reference/node.md",
    "docs/guide/first-cluster.md",
}
"""Pages whose Python blocks run together as one program."""

PAGES = [
    *(
        ROOT / name
        for name in ("README.md", "CONTRIBUTING.md", "SECURITY.md", "examples/README.md")
    ),
    *sorted((ROOT / "docs").rglob("*.md")),
]


def blocks(language):
    """Return every code block in `language`, as (location, text)."""
    found = []
    for page in PAGES:
        text = page.read_text("utf-8")
        for match in re.finditer(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE):
            line = text[: match.start()].count("\n") + 1
            found.append((f"{page.relative_to(ROOT)}:{line}", match[1]))
    return found


def programs():
    """Return the Python programs outside the README, as (location, source)."""
    found = defaultdict(str)
    for where, source in blocks("python"):
        page = where.partition(":")[0]
        if page != "README.md":
            found[page if page in SINGLE_PROGRAM_PAGES else where] += f"{source}\n"
    return list(found.items())
