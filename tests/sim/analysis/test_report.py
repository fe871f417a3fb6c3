"""Tests for the data in the HTML report and its rendering in a real browser."""

from __future__ import annotations

import json
import re
import shutil
import struct
import subprocess
import zlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from html import unescape
from itertools import accumulate
from pathlib import Path
from time import perf_counter
from typing import Any

import pytest

from coterie.gossip.wire.messages import Delta
from coterie.sim.analysis import report as module
from coterie.sim.analysis.report import describe_message, diagram_data, page, report, run_metadata
from coterie.sim.environment.faults import Faults
from coterie.sim.environment.trace import Kind, Record
from coterie.sim.errors import InvariantViolation
from coterie.sim.plans.plan import Plan, Step
from coterie.sim.plans.runner import Outcome, run_plan
from tests.gossip.wire.test_messages import GOLDEN

STEPS = (
    Step(2.0, "add", {"node": "n0", "name": "</script><!--", "element": "milk"}),
    Step(4.0, "partition", {"groups": [["n0", "n1"]]}),
    Step(5.0, "add", {"node": "n4", "name": "cart", "element": "eggs"}),
    Step(8.0, "cut", {"name": "deaf", "pairs": [["n0", "n4"]]}),
    Step(12.0, "heal", {}),
    Step(14.0, "crash", {"node": "n3"}),
    Step(20.0, "restart", {"node": "n3"}),
    Step(21.0, "pause", {"node": "n2"}),
    Step(23.0, "resume", {"node": "n2"}),
    Step(24.0, "skew", {"node": "n1", "seconds": 3.5}),
    Step(26.0, "leave", {"node": "n4"}),
)
PLAN = Plan(nodes=5, seconds=30.0, seed=7, steps=STEPS, faults=Faults(loss=0.1, corrupt=0.02))


@pytest.fixture(scope="module")
def rendered() -> tuple[Outcome, str]:
    return report(PLAN, "coterie sim report a-plan.toml")


def data_of(text: str) -> dict[str, Any]:
    found = re.search(r'<script type="application/json" id="data">(.*?)</script>', text, re.DOTALL)
    assert found is not None
    data: dict[str, Any] = json.loads(found[1])
    return data


# The data.


def test_sampling_does_not_change_the_trace(rendered: tuple[Outcome, str]) -> None:
    assert rendered[0].trace_hash == run_plan(PLAN).trace_hash == data_of(rendered[1])["trace_hash"]


def test_page_loads_no_external_resources(rendered: tuple[Outcome, str]) -> None:
    assert not re.search(r'(src|href)="?(?!"?data:)|https?:|@import|url\(', rendered[1])
    assert "default-src 'none'" in rendered[1]
    # Text from the run must not be able to close a script element.
    assert rendered[1].count("</script>") == 2


def test_columns_match_the_log(rendered: tuple[Outcome, str]) -> None:
    log, rows = rendered[0].simulation.log, data_of(rendered[1])["rows"]
    assert list(accumulate(rows["at"])) == [record.at // 1000 for record in log]
    assert rows["node"] == [record.node for record in log]
    causes = [place - back if back else -1 for place, back in enumerate(rows["cause"])]
    assert causes == [record.cause for record in log]


def test_datagrams_are_described_or_marked_undecryptable(
    rendered: tuple[Outcome, str],
) -> None:
    data = data_of(rendered[1])
    texts = {text for text, _ in data["rows"]["words"]}
    assert {"probe n1", "ack", "join of n1", "cannot be decrypted", "wall clock +3.5 s"} <= texts
    assert any(text.startswith("delta, pushed") for text in texts)
    assert any("n3 suspect" in text for text in texts)
    for text, kinds in data["rows"]["words"]:
        assert (kinds == [len(data["messages"])]) == text.endswith("cannot be decrypted")


def test_every_message_has_a_description() -> None:
    for message, _ in GOLDEN:
        assert describe_message(message)
    for end in range(4):
        assert describe_message(Delta(1, end, b"")).startswith("delta for pull 1")


def test_final_strip_values_match_node_state(rendered: tuple[Outcome, str]) -> None:
    outcome, data = rendered[0], data_of(rendered[1])
    for index, handle in enumerate(outcome.simulation.nodes):
        if not handle.running:
            assert data["states"][index][-1][1:] == [0, 0, 0, 0]
            assert data["digests"][index][-1][1] == ""
            continue
        states = list(handle.members().values())
        counts = [states.count(state) for state in ("alive", "suspect", "failed", "left")]
        assert data["states"][index][-1][1:] == counts
        assert data["digests"][index][-1][1] == handle.digest()[:8]
        assert len(data["contexts"][index]) > 1


def test_partitions_and_downtime_match_the_plan(rendered: tuple[Outcome, str]) -> None:
    data = data_of(rendered[1])
    assert data["bands"] == [
        [4_000_000, 12_000_000, [0, 0, 1, 1, 1], "partition n0 n1 | the others"],
        [8_000_000, 12_000_000, [0, -1, -1, -1, 1], "cut deaf"],
    ]
    crashed, paused, left = data["gaps"]
    assert crashed == [14_000_000, 20_000_000, 3, "crashed"]
    assert paused == [21_000_000, 23_000_000, 2, "paused"]
    assert left[1:] == [30_000_000, 4, "left"]


def test_oversized_run_keeps_the_last_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_REPORT_EVENTS", 100)
    outcome, text = report(PLAN, "")
    data, log = data_of(text), outcome.simulation.log
    assert data["rows"]["missing"] == len(log) - 100
    assert list(accumulate(data["rows"]["at"])) == [record.at // 1000 for record in log[-100:]]
    assert all(back <= place for place, back in enumerate(data["rows"]["cause"]))


# The browser.

CHROMIUM = shutil.which("chromium")
FLAGS = (
    "--headless --no-sandbox --disable-gpu --disable-quic --no-first-run --hide-scrollbars "
    "--disable-background-networking --disable-component-update --disable-sync "
    "--window-size=1600,900 --virtual-time-budget=10000"
).split()
needs_browser = pytest.mark.needs("chromium")


def browse(tmp_path: Path, path: Path, flag: str, *do: str) -> str:
    """Open `path` in Chromium and return the browser's output."""
    assert CHROMIUM is not None
    profile = f"--user-data-dir={tmp_path / 'profile'}"
    done = subprocess.run(
        [CHROMIUM, *FLAGS, profile, *do, f"{path.as_uri()}#{flag}"],
        check=True,
        capture_output=True,
        text=True,
        timeout=60,
    )
    return done.stdout


def load_page(tmp_path: Path, text: str, flag: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Load a page and return its drawing summary and self-test results."""
    path = tmp_path / "page.html"
    path.write_text(text, "utf-8")
    dom = browse(tmp_path, path, flag, "--dump-dom")
    summary, used = (
        re.findall(rf'<pre id="{name}" hidden="">(.*?)</pre>', dom) for name in ("summary", "used")
    )
    return json.loads(unescape(summary[0])), json.loads(unescape(used[0] or "{}"))


def pixels(path: Path) -> list[list[bytes]]:
    """Decode the rows of a PNG screenshot with 8 bits per channel."""
    data, at, packed = path.read_bytes(), 8, b""
    width, wide = 0, 3
    while at < len(data):
        size, name = struct.unpack(">I4s", data[at : at + 8])
        body = data[at + 8 : at + 8 + size]
        if name == b"IHDR":
            width, _, depth, colour = struct.unpack(">IIBB", body[:10])
            assert depth == 8
            wide = {2: 3, 6: 4}[colour]
        packed += body if name == b"IDAT" else b""
        at += size + 12
    raw, stride = zlib.decompress(packed), width * wide + 1
    above, rows = bytes(stride - 1), []
    for start in range(0, len(raw), stride):
        above = unfiltered(raw[start], raw[start + 1 : start + stride], above, wide)
        rows.append([above[place : place + wide] for place in range(0, len(above), wide)])
    return rows


def unfiltered(filter_type: int, row: bytes, above: bytes, wide: int) -> bytes:
    """Undo the PNG filter `filter_type` for one row."""
    # Prepend a black pixel as the left neighbor of the first pixel.
    done = bytearray(wide) + row
    over = bytes(wide) + above
    for place in range(wide, len(done) if filter_type else 0):
        left, up, corner = done[place - wide], over[place], over[place - wide]
        # The Paeth filter picks the neighbor closest to the linear prediction.
        if filter_type == 4:
            ahead = left + up - corner
            near = [(abs(ahead - each), rank) for rank, each in enumerate((left, up, corner))]
            guess = (left, up, corner)[min(near)[1]]
        else:
            guess = (left, up, (left + up) // 2)[filter_type - 1]
        done[place] = (done[place] + guess) & 255
    return bytes(done[wide:])


@needs_browser
@pytest.mark.parametrize("theme", ["light", pytest.param("dark", marks=pytest.mark.long)])
def test_browser_renders_the_page(
    rendered: tuple[Outcome, str], tmp_path: Path, theme: str
) -> None:
    path, taken = tmp_path / "page.html", tmp_path / "page.png"
    path.write_text(rendered[1], "utf-8")
    browse(tmp_path, path, theme, f"--screenshot={taken}", "--window-size=800,600")
    rows = pixels(taken)
    assert (len(rows), len(rows[0])) == (600, 800)
    # Use the area to the right of the lane names, below the axis and the partition bands.
    drawn = Counter(pixel for row in rows[380:480] for pixel in row[120:780])
    # Lines blend with the strips they cross. Without lines there are half as many colors.
    assert len(drawn) > 1500
    assert drawn.most_common(1)[0][1] < 0.9 * drawn.total()
    dark = sum(drawn.most_common(1)[0][0][:3]) < 3 * 128
    assert dark == (theme == "dark")


@needs_browser
def test_page_draws_all_elements_and_responds_to_input(
    rendered: tuple[Outcome, str], tmp_path: Path
) -> None:
    summary, used = load_page(tmp_path, rendered[1], "light,selftest")
    log = rendered[0].simulation.log
    arrivals = {Kind.DELIVER, Kind.REFUSE, Kind.VANISH}
    datagrams = [record for record in log if record.kind in {*arrivals, Kind.LOSE}]
    dropped = [record for record in datagrams if record.kind is not Kind.DELIVER]
    assert (summary["errors"], summary["words"], used["errors"]) == (0, [], [])
    assert (summary["lanes"], summary["bands"], summary["gaps"]) == (5, 2, 3)
    assert summary["lines"] == len(datagrams)
    assert summary["dashed"] == summary["drops"] == len(dropped) > 50
    assert summary["strips"] > 50
    assert summary["markers"] > 20
    # The self-test clicks a datagram that was sent in response to another datagram.
    first = next(
        record
        for record in log
        if record.kind in arrivals and record.cause >= 0 and log[record.cause].cause >= 0
    )
    assert used["tip"].startswith(f"n{first.peer} → n{first.node}: ")
    assert used["chosen"]
    assert used["causes"] == used["listed"] >= 3
    assert used["past"] > used["causes"]
    assert used["effects"] > 1
    assert used["cleared"]
    # Filters hide lines and lanes.
    assert used["lines"] > used["filtered"] > used["focused"] > 0
    assert used["alone"] == 1
    assert used["zoomed"] > 1.5
    assert used["moved"]


@needs_browser
def test_initial_view_shows_the_violation(rendered: tuple[Outcome, str], tmp_path: Path) -> None:
    violation = InvariantViolation(
        invariant="equal-state",
        words="the same events mean the same data",
        detail="n1 and n2 do not agree",
        node="n2",
        time=15.0,
        seed=7,
        replay="",
    )
    broken = replace(rendered[0], violations=(violation,))
    text = page(data_of(rendered[1]) | run_metadata(broken, ""))
    summary, _ = load_page(tmp_path, text, "dark")
    start, end = summary["look"]
    assert summary["errors"] == 0
    assert start < 15_000_000 < end
    # The view spans 200 events on each side of the violation.
    assert 100 < summary["lines"] < 400


@needs_browser
def test_empty_run_renders(tmp_path: Path) -> None:
    _, text = report(Plan(nodes=1, seconds=0.0), "")
    summary, _ = load_page(tmp_path, text, "light")
    assert (summary["errors"], summary["lanes"], summary["lines"]) == (0, 1, 0)


def repeat_log(log: Sequence[Record], period: int, datagrams: int) -> list[Record]:
    """Repeat `log` until it contains at least `datagrams` datagrams."""
    each = sum(record.kind in module.DATAGRAMS for record in log)
    times = -(-datagrams // each)
    return [
        record._replace(
            at=record.at + turn * period,
            cause=record.cause + turn * len(log) if record.cause >= 0 else -1,
        )
        for turn in range(times)
        for record in log
    ]


@needs_browser
@pytest.mark.parametrize(
    ("datagrams", "bytes_max", "drawn_in"),
    [(10_000, 800_000, 20.0), pytest.param(100_000, 6_000_000, 40.0, marks=pytest.mark.long)],
)
@pytest.mark.long
def test_long_run_loads_within_size_and_time_bounds(
    rendered: tuple[Outcome, str], tmp_path: Path, datagrams: int, bytes_max: int, drawn_in: float
) -> None:
    """The page loads in about a second; the bounds allow for a busy host."""
    period = 30_000_000_000
    log = repeat_log(rendered[0].simulation.log, period, datagrams)
    end = log[-1].at // 1000
    data = run_metadata(rendered[0], "") | {"digests": [[] for _ in range(5)], "end": end}
    text = page(data | diagram_data(log, rendered[0].simulation.wiretap, PLAN, end))
    assert len(text) < bytes_max
    began = perf_counter()
    summary, _ = load_page(tmp_path, text, "light")
    assert perf_counter() - began < drawn_in
    assert (summary["errors"], summary["rows"]) == (0, len(log))
    assert summary["sight"] >= datagrams
    assert 5_000 < summary["lines"] < 20_000
