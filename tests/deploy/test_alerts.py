"""Checks with promtool that each alert fires for its own cause and for no other."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[2]
RULES = ROOT / "deploy" / "prometheus" / "alerts.yml"
PROMTOOL = shutil.which("promtool")

needs_promtool = pytest.mark.needs("promtool")

AGENT = 'job="coterie",instance="a"'
HEALTHY = {
    "up": "1x60",
    "coterie_ready": "1x60",
    'coterie_members{state="alive"}': "3x60",
    'coterie_members{state="failed"}': "0x60",
    'coterie_quorum{state="majority"}': "1x60",
    'coterie_quorum{state="minority"}': "0x60",
    "coterie_converged": "1x60",
    # promtool's clock starts in 1970.
    "coterie_time_seconds": "0.2+60x60",
    # A single probe is unanswered.
    "coterie_health_score": "0x20 1 0x39",
    # This happens after a restart without a data directory.
    "coterie_name_conflicts_total": "0 2x59",
    "coterie_refutations_total": "0x20 1x39",
    'coterie_dropped_messages_total{reason="unopened"}': "0x60",
    'coterie_dropped_messages_total{reason="forged"}': "0x60",
    'coterie_dropped_messages_total{reason="stale"}': "0+1x60",
    # A member restarts.
    'coterie_shards{state="lacking"}': "0x57 300x2",
    'coterie_shards{state="held"}': "700x60",
    "coterie_store_writes_total": "0+5x60",
    "coterie_repaired_entries_total": "0x60",
    # An operator dismisses a report.
    "coterie_data_losses": "0x20 1x10 0x28",
    "coterie_user_events_lost_total": "0x60",
    "coterie_log_events": "0+10x60",
    "coterie_log_limit_events": "250000x60",
    # A member falls behind briefly.
    'coterie_replication_lag_seconds{member="b"}': "0.5x58 29 0",
    "coterie_store_bytes": "700x60",
    "coterie_store_limit_bytes": "1000x60",
    "coterie_disk_bytes": "700x60",
    'coterie_event_loop_lag_seconds_bucket{le="0.25"}': "0+60x60",
    'coterie_event_loop_lag_seconds_bucket{le="0.5"}': "0+60x60",
    'coterie_event_loop_lag_seconds_bucket{le="+Inf"}': "0+60x60",
    'coterie_disk_commit_seconds_bucket{le="1.0"}': "0+60x60",
    'coterie_disk_commit_seconds_bucket{le="2.5"}': "0+60x60",
    'coterie_disk_commit_seconds_bucket{le="+Inf"}': "0+60x60",
    'coterie_queue_jobs{queue="q"}': "5x60",
    # The workers restart.
    'coterie_queue_workers{queue="q"}': "2x57 0x2",
    'coterie_queue_failed_jobs{queue="q"}': "0x60",
    "coterie_http_certificate_expiry_seconds": "7776000x60",
}
"""One hour of metrics of a healthy cluster, with one sample per minute."""

REASONS = {
    "CoterieNoTargets": {"up": "1x50 stale"},
    "CoterieAgentDown": {"up": "1x50 0x9"},
    "CoterieMemberMissing": {'coterie_missing_member{member="b"}': "_x50 1x9"},
    "CoterieAlone": {'coterie_members{state="alive"}': "1x60"},
    "CoterieMinority": {'coterie_quorum{state="minority"}': "0x50 1x9"},
    "CoterieNotReady": {"coterie_ready": "1x50 0x9"},
    "CoterieNameConflict": {"coterie_name_conflicts_total": "0+2x60"},
    "CoterieSlow": {"coterie_health_score": "0x20 3x39"},
    "CoterieClockWrong": {"coterie_time_seconds": "-30+60x60"},
    "CoterieEventLoopLag": {'coterie_event_loop_lag_seconds_bucket{le="0.25"}': "0+50x60"},
    "CoterieSuspected": {"coterie_refutations_total": "0+1x60"},
    "CoterieUnreadable": {'coterie_dropped_messages_total{reason="unopened"}': "0+1x60"},
    "CoterieForged": {'coterie_dropped_messages_total{reason="forged"}': "0x55 1x4"},
    "CoterieDataLost": {"coterie_data_losses": "0x58 1x1"},
    "CoterieMemberBehind": {'coterie_replication_lag_seconds{member="b"}': "_x50 29x9"},
    "CoterieDataDiffers": {"coterie_converged": "0x60", "coterie_store_writes_total": "9x60"},
    "CoterieDataRepaired": {"coterie_repaired_entries_total": "0x30 2x29"},
    "CoterieShardsLacking": {'coterie_shards{state="lacking"}': "0x50 300x9"},
    "CoterieLogLong": {"coterie_log_events": "0+3000x60"},
    "CoterieEventsLost": {"coterie_user_events_lost_total": "0x55 3x4"},
    "CoterieStoreFull": {"coterie_store_bytes": "700x50 900x9"},
    "CoterieDiskFull": {"coterie_disk_bytes": "900x60", "coterie_disk_limit_bytes": "1000x60"},
    "CoterieDiskSlow": {'coterie_disk_commit_seconds_bucket{le="1.0"}': "0+50x60"},
    "CoterieQueueWithoutWorkers": {'coterie_queue_workers{queue="q"}': "2x50 0x9"},
    "CoterieJobsFailed": {'coterie_queue_failed_jobs{queue="q"}': "0x58 1x1"},
    "CoterieCertificateExpires": {"coterie_http_certificate_expiry_seconds": "1209630-60x60"},
}


def series(name, values):
    """Return a time series of one agent in promtool's format."""
    name, _, labels = name.partition("{")
    return {"series": f"{name}{{{AGENT}{',' + labels if labels else '}'}", "values": values}


def firing(alert, changed):
    """Return a promtool case in which these values fire this alert and no other."""
    values = HEALTHY | changed
    return {
        "interval": "1m",
        "name": str(alert),
        "input_series": [series(name, values[name]) for name in values],
        "promql_expr_test": [
            {
                "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
                "eval_time": "59m",
                "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1}] * bool(alert),
            }
        ],
    }


@needs_promtool
def test_each_alert_fires_only_for_its_own_cause(tmp_path):
    cases = [firing(None, {}), *(firing(alert, REASONS[alert]) for alert in REASONS)]
    # A cluster never converges while all members write.
    constant = firing(None, {"coterie_converged": "0x60"})
    run_promtool(tmp_path, [*cases, constant])


@needs_promtool
def test_new_member_has_time_to_converge(tmp_path):
    case = firing(None, {"coterie_store_writes_total": "9x60", "coterie_data_losses": "0x60"})
    new_member = series("coterie_converged", "_x20 0x39")
    new_member["series"] = new_member["series"].replace('"a"', '"new"')
    case["input_series"].append(new_member)
    case["promql_expr_test"] = [
        *(expect_firing(minute, "alertname", []) for minute in (20, 21, 26, 34)),
        expect_firing(35, "alertname", ["CoterieDataDiffers"]),
    ]
    run_promtool(tmp_path, [case])


def run_promtool(tmp_path, cases):
    test = {"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": cases}
    # JSON is valid YAML.
    (tmp_path / "test.yml").write_text(json.dumps(test), "utf-8")
    done = subprocess.run(
        [PROMTOOL, "test", "rules", tmp_path / "test.yml"],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr


class Phase(NamedTuple):
    """A period in which an agent's view is constant."""

    minutes: int
    alive: int
    failed: str = ""
    """The failed members, each named by one letter."""
    alerts: tuple[str, ...] = ()
    """The alerts that fire at the end of the period."""
    expected: int | None = None
    """The setting `expected`."""

    def metrics(self):
        expected = self.expected or self.alive + len(self.failed)
        return {
            "up": 1,
            'coterie_members{state="alive"}': self.alive,
            'coterie_members{state="failed"}': len(self.failed),
            "coterie_present_members": self.alive,
            "coterie_expected_members": expected,
            'coterie_quorum{state="minority"}': int(2 * self.alive <= expected),
        } | {f'coterie_missing_member{{member="{name}"}}': 1 for name in self.failed}


MISSING, MINORITY, ALONE = "CoterieMemberMissing", "CoterieMinority", "CoterieAlone"
ONE_REPLACED = [Phase(20, 3), Phase(2, 2, "b"), Phase(20, 3, "b")]
THREE_REPLACED = [*ONE_REPLACED, Phase(20, 3, "bc"), Phase(20, 3, "bcd")]

HISTORIES = {
    "never replaced": [Phase(20, 3), Phase(10, 2, "b", (MISSING,)), Phase(180, 2, "b", (MISSING,))],
    "replaced late": [Phase(20, 3), Phase(60, 2, "b", (MISSING,)), Phase(1, 3, "b")],
    "replaced, then scaled": [*ONE_REPLACED, Phase(30, 6, "b"), Phase(10, 2, "b")],
    "killed during a rollout": [Phase(20, 3), Phase(4, 4), Phase(10, 3, "b")],
    "killed after a scale-in": [Phase(20, 6), Phase(3, 3), Phase(1, 2, "b"), Phase(10, 3, "b")],
    "second failure": [*ONE_REPLACED, Phase(10, 2, "bc", (MISSING,))],
    "same member fails again": [*ONE_REPLACED, Phase(20, 3), Phase(10, 2, "b", (MISSING,))],
    "partition": [*THREE_REPLACED, Phase(10, 1, "bcdef", (MISSING, MINORITY, ALONE))],
    "fewer than configured": [*ONE_REPLACED, Phase(10, 3, "b", (MINORITY,), expected=6)],
}


def expect_firing(minute, label, values):
    """Return a promtool check that the firing alerts have exactly these values of `label`."""
    return {
        "expr": f'group by ({label}) (ALERTS{{alertstate="firing"}})',
        "eval_time": f"{minute}m",
        "exp_samples": [{"labels": f'{{{label}="{value}"}}', "value": 1} for value in values],
    }


@needs_promtool
@pytest.mark.parametrize("history", HISTORIES)
def test_failed_member_alerts_only_until_it_is_replaced(tmp_path, history):
    scrapes, checks = [], []
    for phase in HISTORIES[history]:
        scrapes += [phase.metrics()] * phase.minutes
        checks.append(expect_firing(len(scrapes) - 1, "alertname", phase.alerts))
    inputs = [
        series(name, " ".join(str(scrape.get(name, "stale")) for scrape in scrapes))
        for name in set().union(*scrapes)
    ]
    run_promtool(tmp_path, [{"interval": "1m", "input_series": inputs, "promql_expr_test": checks}])


@needs_promtool
def test_job_without_targets_alerts_but_replaced_target_does_not(tmp_path):
    targets = [
        {"series": 'up{job="coterie/shop",instance="old"}', "values": "1x10 stale"},
        {"series": 'up{job="coterie/shop",instance="new"}', "values": "_x10 1x20"},
        {"series": 'up{job="coterie/mail",instance="a"}', "values": "1x10 stale"},
        {"series": 'up{job="unrelated",instance="a"}', "values": "1x10 stale"},
    ]
    vanished = expect_firing(20, "job", ["coterie/mail"])
    never_found = expect_firing(5, "alertname", ["CoterieNoTargets"])
    cases = [
        {"interval": "1m", "input_series": targets, "promql_expr_test": [vanished]},
        {"interval": "1m", "input_series": [], "promql_expr_test": [never_found]},
    ]
    run_promtool(tmp_path, cases)


def test_manual_has_a_remedy_for_each_alert():
    alerts = re.findall(r"- alert: (\w+)", RULES.read_text("utf-8"))
    page = (ROOT / "docs" / "guide" / "monitoring.md").read_text("utf-8")
    assert alerts == re.findall(r"^\| `(Coterie\w+)` \| \S.+ \|$", page, re.MULTILINE)
    assert alerts == [*REASONS]
