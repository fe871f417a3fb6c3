"""MkDocs hooks that assemble the site for `make docs`.

Every file has the same path in the site as in the repository, so relative links work in both.
"""

import json
import re
from functools import cache
from importlib import import_module
from pathlib import Path

from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

ROOT = Path(__file__).parent.parent
FILES = ["*.md", "docs/**/*", "examples/**/*", "deploy/**/*", "Dockerfile"]

STUB_MARKER = "This page has moved:"
"""Identifies a stub at an old path that released files refer to. Stubs are left out of the
navigation and the search index."""

API_TOPICS = {
    "Nodes": {
        "node": "BlockingNode AsyncioNode Node Config"
        " Readiness Erasure RestoreReport Keys BlockingKeys AsyncioKeys Secret"
    },
    "Replicated types": {
        "crdt": "PNCounter GCounter BoundedCounter ORSet LWWMap ORMap LWWRegister MVRegister EWFlag"
    },
    "Typed values": {"node": "TypedMap TypedRegister LossyValueWarning"},
    "Deltas and stores": {
        "crdt": "Replicated Delta Store NamedValues Guarded HybridClock CausalContext Dot"
    },
    "Change notifications": {
        "node": "Snapshot Change CounterChanged ValueChanged ElementAdded ElementRemoved EntryPut"
        " EntryDeleted Lagged"
        " Watcher BlockingWatch AsyncioWatch Reader BlockingReader AsyncioReader"
    },
    "Members": {
        "node": "Member Address QuorumView MemberEvent MemberJoined MemberSuspected MemberFailed"
        " MemberRecovered MemberLeft MemberUpdated NameConflict"
        " Tags EventReader QuorumReader"
    },
    "Messaging": {
        "node": "BroadcastReader UserEvent UserEventsLost Question Answers QueryAnswered where"
        " Where"
        " BlockingAnswers AsyncioAnswers"
    },
    "Coordination": {
        "node": "Term OwnerChanged Presence Arrived Departed Limiter ExactLimiter"
        " BlockingPresence AsyncioPresence BlockingExactLimiter AsyncioExactLimiter"
        " PresenceReader OwnerReader"
    },
    "Caches and shards": {
        "node": "Cache ShardedMap BlockingShardedMap AsyncioShardedMap ShardsView"
    },
    "Services": {
        "node": "Instance CheckState NoSuchService"
        " Services BlockingServices AsyncioServices ServiceReader"
    },
    "Exceptions": {
        "node": "NodeError ConfigError StartError NodeClosed NodeBusy SyncTimeout CallTimeout"
        " CopiesUnreachable LeadershipLost ForkedError BackupError DiskError",
        "crdt": "CrdtError InsufficientRights OutOfRange OverLimit",
    },
    "Framework adapters": {
        "adapters": "use HostAgent shared_node",
        "adapters.django": "CoterieCache",
        "adapters.django_sessions": "SessionStore",
        "adapters.cachelib": "CoterieCache",
        "adapters.channels": "CoterieChannelLayer MessageTooLarge",
        "adapters.socketio": "CoterieManager AsyncCoterieManager",
        "adapters.starsessions": "CoterieStore",
        "adapters.limits": "CoterieStorage AsyncCoterieStorage ExactStorage",
    },
    "Operating an embedded node": {"agent": "attach"},
    "Agent client": {"agent.client": "Client AgentUnreachableError AgentProblemError"},
    "Simulation": {
        "sim": "Simulation Handle Faults InvariantViolation SimError SimTimeout"
        " Cut Record Snapshot",
        "sim.app": "run SimulatedCluster Outcome CrashedError",
    },
    "Protocol core": {
        "gossip": "Peer Timing Effect Transmit Persist UserEffect QuorumChanged QueryAsked"
        " QueryDone QueryId Case Statistics TooManyEvents"
    },
}
"""The pages of the API reference: for each topic, the names to document from each module."""

PUBLIC_PACKAGES = ["node", "crdt", "gossip", "sim", "sim.app", "adapters"]
"""Packages whose every export must appear in `API_TOPICS`."""

INTERNAL_MEMBERS = {
    "BlockingNode AsyncioNode Node": "START in_forked_child open_value stop subscribe_all"
    " wait_for_end",
    "Replicated PNCounter GCounter BoundedCounter ORSet LWWMap ORMap LWWRegister MVRegister"
    " EWFlag": "INSIDE KIND NAME STAMPED check_columns check_key check_payload check_stamp"
    " is_visible leaf_type state tombstone_for view_of",
    "BroadcastReader Answers": "lock notice poll_or_call ready",
    "Cache": "invalidate_name values",
    "CausalContext": "as_baseline baseline beyond_baseline fingerprint replicas use_baseline width"
    " without_baseline",
    "Delta": "fragment",
    "Guarded": "lock open open_value rebind",
    "HybridClock": "cluster_time current_time time wall",
    "NamedValues Peer Handle": "open_value",
    "ShardedMap": "fetch read_page write",
    "Simulation": "raise_violation",
    "Term": "lose",
}
"""For groups of classes, the members that only coterie itself uses, which the reference hides."""

ONLY_MEMBERS = {"Store": ["open", "types", "batch", "drop"]}
"""For classes whose other members are all internal, the members that the reference shows."""

STYLE = """
.md-grid { max-width: 72rem }
.md-typeset img { background: white }
"""
"""Fits 100 columns of code, and keeps the figures readable in the dark color scheme."""


class Examples(Extension, Preprocessor):
    """Renders doctest examples as code, from a `>>>` line to the next blank line."""

    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802  # Markdown calls this name.
        """Register the preprocessor to run after fenced blocks are extracted (priority 25)."""
        md.preprocessors.register(self, "examples", 22)

    def run(self, lines: list[str]) -> list[str]:
        """Indent the examples."""
        inside = False
        for index, line in enumerate(lines):
            inside = bool(line) and (inside or line.startswith(">>> "))
            lines[index] = f"    {line}" if inside else line
        return lines


def on_config(config: MkDocsConfig) -> None:
    """Add the Markdown extension, which mkdocs.yml cannot import."""
    config.markdown_extensions.append(Examples())  # type: ignore[arg-type]


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Collect pages from the whole repository, and generate the API reference."""
    site = Files([file for file in files if file.src_dir != config.docs_dir])
    for path in sorted(path for pattern in FILES for path in ROOT.glob(pattern)):
        if path.is_file() and "__pycache__" not in path.parts:
            name = str(path.relative_to(ROOT))
            file = File(name, str(ROOT), config.site_dir, config.use_directory_urls)
            if path in stubs():
                file.inclusion = InclusionLevel.NOT_IN_NAV
            site.append(file)
    check_api_coverage()
    for topic in API_TOPICS:
        site.append(File.generated(config, api_path(topic), content=api_page(topic)))
    site.append(File.generated(config, "style.css", content=STYLE))
    config.nav = navigation()
    return site


def on_post_build(config: MkDocsConfig) -> None:
    """Remove the stubs from the search index."""
    path = Path(config.site_dir, "search", "search_index.json")
    index = json.loads(path.read_text("utf-8"))
    urls = {f"docs/{stub.stem}/" for stub in stubs()}
    index["docs"] = [doc for doc in index["docs"] if doc["location"].partition("#")[0] not in urls]
    path.write_text(json.dumps(index), "utf-8")


@cache
def stubs() -> list[Path]:
    """Return the pages that only link to their new location."""
    return [page for page in ROOT.glob("docs/*.md") if STUB_MARKER in page.read_text("utf-8")]


def check_api_coverage() -> None:
    """Raise `LookupError` if a public name is in no topic of the API reference."""
    listed = " ".join(names for topic in API_TOPICS.values() for names in topic.values()).split()
    for package in PUBLIC_PACKAGES:
        if missing := set(import_module(f"coterie.{package}").__all__) - set(listed):
            raise LookupError(f"API_TOPICS is missing {sorted(missing)} of coterie.{package}")


def api_path(topic: str) -> str:
    """Return the path of the generated page for `topic`."""
    return f"api/{topic.lower().replace(' ', '-')}.md"


def api_page(topic: str) -> str:
    """Return the Markdown of the generated page for `topic`."""
    lines = [f"# {topic}"]
    for module, names in API_TOPICS[topic].items():
        for name in names.split():
            lines += ["", f"::: coterie.{module}.{name}"]
            lines.append(f"    options: {json.dumps(api_options(name))}")
    return "\n".join(lines) + "\n"


def api_options(name: str) -> dict[str, list[str]]:
    """Return the options of mkdocstrings that hide the internal members of the class `name`."""
    if name in ONLY_MEMBERS:
        return {"members": ONLY_MEMBERS[name], "inherited_members": []}
    filters = ["!^_"]
    for classes, members in INTERNAL_MEMBERS.items():
        if name in classes.split():
            filters += [f"!^{member}$" for member in members.split()]
    return {"filters": filters}


def navigation() -> list[object]:
    """Build the navigation from the README's table of pages, followed by the API reference."""
    table = (ROOT / "README.md").read_text("utf-8").partition("\n## Documentation\n")[2]
    nav: list[object] = ["README.md"]
    for section, links in re.findall(r"^\| (\w.*?) \| (.*\]\(.*) \|$", table, re.MULTILINE):
        nav.append({section: re.findall(r"\]\((.*?)\)", links)})
    return [*nav, {"Python API": [api_path(topic) for topic in API_TOPICS]}]
