"""Checks with promtool that each alert fires for its own cause and for no other."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
RULES = ROOT / "deploy" / "prometheus" / "alerts.yml"
PROMTOOL = shutil.which("promtool")

needs_promtool = pytest.mark.needs("promtool")

AGENT = 'job="coterie",instance="a"'
HEALTHY = {
    "up": "1x60",
    "coterie_ready": "1x60",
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
    "coterie_http_certificate_expiry_seconds": "7776000x60",
}
"""One hour of metrics of a healthy cluster, with one sample per minute."""

REASONS = {
    "CoterieAgentDown": {"up": "1x50 0x9"},
    "CoterieMemberMissing": {'coterie_missing_member{member="b"}': "_x50 1x9"},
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
    test = {"rule_files": [str(RULES)], "evaluation_interval": "1m", "tests": [*cases, constant]}
    # JSON is valid YAML.
    (tmp_path / "test.yml").write_text(json.dumps(test), "utf-8")
    done = subprocess.run(
        [PROMTOOL, "test", "rules", tmp_path / "test.yml"],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr


def test_manual_has_a_remedy_for_each_alert():
    alerts = re.findall(r"- alert: (\w+)", RULES.read_text("utf-8"))
    page = (ROOT / "docs" / "how-to" / "monitoring.md").read_text("utf-8")
    assert alerts == re.findall(r"^\| `(Coterie\w+)` \| .+ \| .+ \|$", page, re.MULTILINE)
    assert alerts == [*REASONS]
