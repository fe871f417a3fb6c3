"""Reads `docs/reference/supported_api.toml`, the list that decides which names are public."""

import tomllib
from pathlib import Path

LIST = Path(__file__).parent.parent / "docs" / "reference" / "supported_api.toml"

TOPICS: dict[str, dict[str, list[str]]] = {
    topic: {f"coterie.{name}": members.split() for name, members in names.items()}
    for topic, names in tomllib.loads(LIST.read_text("utf-8")).items()
}
"""For each page of the API reference, its full names, each with its supported members."""


def page_of(topic: str) -> str:
    """Return the path of the page of `topic` in the site, without a suffix."""
    return f"api/{topic.lower().replace(' ', '-')}"


def supported_names() -> dict[str, str]:
    """Return the page of every supported name and member, by its full name."""
    return {
        full_name: page_of(topic)
        for topic, names in TOPICS.items()
        for name, members in names.items()
        for full_name in (name, *(f"{name}.{member}" for member in members))
    }
