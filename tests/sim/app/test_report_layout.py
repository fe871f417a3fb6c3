"""Tests for the layout of the report of an application whose values are records."""

import json
import re
from html import unescape

import pytest

from tests.sim.browser import browse, needs_browser
from tests.sim.suites import WITHOUT_SLOW_PLUGINS, suite

SUITE = """
import trio

def test_monitor_keeps_the_owner_that_the_first_member_has_chosen(simulated_cluster):
    async def scenario(cluster):
        cluster.partition({"n0"})
        for name in "n0", "n1", "n2":
            await trio.sleep(1)
            record = {"address": "db.example:5432", "created": "2030-01-01T00:00:00Z"}
            cluster[name].map("monitors")["m3"] = record | {"owner": name, "severity": "ticket"}
        cluster.heal()
        await cluster.converged(timeout=60)
        assert cluster["n0"].map("monitors")["m3"]["owner"] == "n0"

    simulated_cluster(scenario)
"""
# Chromium has no window as narrow as a phone, so the body gets that width.
MEASURE = """<script>
document.body.style.width = "390px";
const drawn = [];
ctx.fillText = (text, left) => drawn.push([text, left]);
layout();
paint();
document.body.append(element("output", JSON.stringify({
  overflows: [document.body, $("plan")].map((box) => box.scrollWidth - box.clientWidth),
  height,
  lost: drawn.filter(([text]) => text.includes("LOST")).map(([, left]) => left - GUTTER),
  selected: textOf(view.selected),
})));
</script></body>"""


@needs_browser
@pytest.mark.slow
def test_report_with_records_fits_a_phone(tmp_path):
    suite(tmp_path, SUITE, *WITHOUT_SLOW_PLUGINS, "--sim-report", "reports")
    (path,) = (tmp_path / "reports").iterdir()
    path.write_text(path.read_text("utf-8").replace("</body>", MEASURE), "utf-8")
    dom = browse(tmp_path, path, "light", "--window-size=500,844", "--dump-dom")
    page = json.loads(unescape(re.findall(r"<output[^>]*>(.*?)</output>", dom)[0]))
    assert page["overflows"] == [0, 0]
    assert page["height"] > 300
    assert min(page["lost"]) >= 0
    assert re.search(r"by n\d at [\d.]+ s$", page["selected"])
