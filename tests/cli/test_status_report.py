"""Every field that `coterie info` and `coterie shards` print has a plain label and a unit."""

import json
import re
from dataclasses import fields
from pathlib import Path

import pytest

import coterie.gossip
from coterie.agent.http.metrics import DROP_REASONS
from coterie.cli import status_report
from coterie.cli.status_report import (
    DROP_CAUSES,
    MAX_LABEL_COLUMN_CHARS,
    MESSAGING_LABELS,
    UNLABELED_HEADING,
    format_sections,
    shard_sections,
    status_sections,
)
from coterie.gossip import Statistics
from tests.cli.running import run_ok

GOSSIP = Path(coterie.gossip.__file__).parent

MINIMAL_STATUS = {
    "members": {"alive": 1},
    "quorum": {"state": "majority", "present": 1, "expected": 1},
}


def strings_in_source(directory, pattern):
    """Return the string literals in the parts of the source that match `pattern`."""
    source = "".join(path.read_text("utf-8") for path in directory.rglob("*.py"))
    return {text for part in re.findall(pattern, source) for text in re.findall('"(.+?)"', part)}


def report_lines(**status):
    text = format_sections(status_sections(MINIMAL_STATUS | status))
    return [" ".join(line.split()) for line in text.splitlines()]


@pytest.mark.parametrize(
    ("subcommand", "to_sections"), [("info", status_sections), ("shards", shard_sections)]
)
def test_every_field_of_an_agent_has_a_label_and_a_unit(agent, capsys, subcommand, to_sections):
    sections = to_sections(json.loads(run_ok(capsys, subcommand, "-o", "json")))
    assert sections[UNLABELED_HEADING] == []
    for label, value in (row for rows in sections.values() for row in rows):
        assert "_" not in label
        assert len(label) <= MAX_LABEL_COLUMN_CHARS
        assert label == "member ID" or not re.fullmatch(r"[\d,]+(\.\d+)?", value), label


def test_status_contains_every_statistic(agent):
    statistics = agent.client.get("v1", "status")["statistics"]
    assert statistics.keys() == {field.name for field in fields(Statistics)}


def test_every_exported_drop_reason_is_explained():
    assert {*DROP_REASONS} <= DROP_CAUSES.keys()


@pytest.mark.source_dependent
def test_every_drop_reason_in_the_source_is_explained():
    in_source = strings_in_source(GOSSIP, r'(?:Dropped\(|drops\[)"[^"]+"')
    assert {"unopened", "unpaired", "refusal unknown"} <= in_source
    assert in_source <= DROP_CAUSES.keys()


@pytest.mark.source_dependent
def test_every_messaging_counter_has_a_label():
    in_source = strings_in_source(GOSSIP / "messaging", r'counts\[".+?\]|\{"[a-z ]+": dropped\}')
    assert {"sent", "known answers", "in parts"} <= in_source
    assert in_source <= MESSAGING_LABELS.keys()


def test_counters_are_printed_in_words_with_units():
    statistics = {
        "bytes_sent": 12345,
        "users": {"answers": 12, "known answers": 1, "queries sent": 2},
        "links": {"web-10": [None, 1200], "web-2": [0.129178465, 2400]},
        "dropped": {"unopened": 3},
        "undelivered": {"EMSGSIZE": 1},
    }
    lines = report_lines(statistics=statistics, handover=10.0, converged=False)
    assert {
        "handover setting (0 is automatic) 10 seconds",
        "live members agree on data and membership no",
        "size of the sent datagrams 12,345 bytes",
        "undeliverable, with error EMSGSIZE 1 datagram",
        "queries sent 2 queries",
        "responses received 12 responses",
        "responses ignored as duplicates 1 response",
        "failed to decrypt: another secret or cluster 3 times [unopened]",
    } <= {*lines}
    assert [line for line in lines if line.startswith("web-")] == [
        "web-2: round-trip time 129.2 ms",
        "web-2: congestion window 2,400 bytes",
        "web-10: round-trip time not measured yet",
        "web-10: congestion window 1,200 bytes",
    ]


def test_fields_of_a_newer_agent_are_printed_under_their_json_names():
    lines = report_lines(mood="fine", statistics={"dropped": {"new\nreason": 2}})
    assert lines[-3:] == [UNLABELED_HEADING, 'mood "fine"', r"statistics.dropped.new\nreason 2"]


def test_statistic_without_a_label_is_detected(agent, monkeypatch):
    monkeypatch.delitem(status_report.PROBE_LABELS, "void")
    (row,) = status_sections(agent.client.get("v1", "status"))[UNLABELED_HEADING]
    assert row.label == "statistics.probes.void"


def test_shard_report_separates_local_figures_from_cluster_figures():
    shards = {"copies": 2, "held": 1, "entries": 28, "bytes": 900, "lacking": 0, "moving": 0}
    assert format_sections(shard_sections(shards)).splitlines() == [
        "In the cluster",
        "  replication factor            2 replicas",
        "  under-replicated              0 shards",
        "",
        "On this member only",
        "  stored completely             1 shard",
        "  entries in these shards       28 entries",
        "  size of these entries         900 bytes",
        "  being received or handed off  0 shards",
    ]
