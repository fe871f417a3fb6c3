"""Whatever the simulator excuses is an exception in the manual, and is cited by its ID."""

from __future__ import annotations

import re
from inspect import getsource
from pathlib import Path

import pytest

from coterie.sim.invariants import broadcasts, histories, sharded_counters
from coterie.sim.invariants.catalog import Exemption
from coterie.sim.invariants.data import DataChecker
from coterie.sim.invariants.encryption import EncryptionChecker
from coterie.sim.invariants.exemptions import Exemptions
from coterie.sim.invariants.failure_detection import SuspicionsChecker
from coterie.sim.invariants.membership import MembersChecker
from coterie.sim.invariants.replays import ReplaysChecker
from coterie.sim.invariants.sharding import connectivity, durability
from coterie.sim.invariants.wrong_clocks import WrongClocks
from coterie.sim.plans import liveness

ROOT = Path(__file__).parents[3]
MANUAL = ROOT / "docs"
EXCEPTION_ID = re.compile(r"\b(?:DATA|MEMBER|COORD|SHARD)-\d+\b")

UNCOUNTED_ALLOWANCES = [
    (Exemptions.is_acknowledged, {"DATA-1", "DATA-3"}),
    (DataChecker.allow_data_loss, {"DATA-1", "DATA-3"}),
    (WrongClocks.slack.fget, {"DATA-28"}),
    (histories._is_live_until, {"DATA-31"}),
    (MembersChecker._check_stopped_waiting, {"DATA-9"}),
    (liveness.is_waiting_for_lost_data, {"DATA-10"}),
    (SuspicionsChecker._check_suspicion, {"MEMBER-2", "MEMBER-17"}),
    (MembersChecker.check, {"MEMBER-4"}),
    (liveness.restart_misconfigured, {"MEMBER-8"}),
    (liveness.repeat_secret_removals, {"MEMBER-8"}),
    (EncryptionChecker.on_modified, {"MEMBER-18"}),
    (ReplaysChecker.on_recorded, {"MEMBER-18"}),
    (broadcasts.BroadcastsChecker.undelivered, {"COORD-2"}),
    (connectivity, {"SHARD-1"}),
    (durability, {"MEMBER-14"}),
    (sharded_counters, {"SHARD-2"}),
]
"""The code that relaxes a check without counting an `Exemption`, with the IDs that it must cite."""


def documented_ids():
    pages = "".join(page.read_text("utf-8") for page in sorted(MANUAL.rglob("*.md")))
    return re.findall(r'^\* <a id="[a-z]+-\d+"></a>\*\*([A-Z]+-\d+)\*\*', pages, re.MULTILINE)


def simulator_source():
    return "".join(path.read_text("utf-8") for path in sorted((ROOT / "sim").rglob("*.py")))


def test_no_id_is_defined_twice():
    ids = documented_ids()
    assert sorted(ids) == sorted(set(ids))


def test_every_exemption_cites_documented_exceptions():
    documented = set(documented_ids())
    for exemption in Exemption:
        assert exemption.exception_ids, exemption.name
        assert {*exemption.exception_ids} <= documented, exemption.name


def test_every_id_in_the_source_is_documented():
    assert {*EXCEPTION_ID.findall(simulator_source())} - set(documented_ids()) == set()


def test_every_exemption_is_used():
    used = set(re.findall(r"\bExemption\.([A-Z_]+)", simulator_source()))
    assert {*Exemption.__members__} - used == set()


@pytest.mark.parametrize(
    ("code", "ids"), UNCOUNTED_ALLOWANCES, ids=lambda value: getattr(value, "__name__", "ids")
)
def test_uncounted_allowance_cites_its_exceptions(code, ids):
    assert ids <= {*EXCEPTION_ID.findall(getsource(code))}
