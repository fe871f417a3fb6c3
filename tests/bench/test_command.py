"""`coterie bench` prints its results as a table and as JSON."""

import argparse
import json
import re
from collections.abc import Callable
from importlib import import_module
from importlib.util import cache_from_source
from pathlib import Path

import pytest

from coterie.bench import crdt, measure, peers
from coterie.bench.command import TOPICS, add, format_number, format_plain_table
from coterie.bench.measure import RUNS, Comparison, Measurement, rates, run_interleaved, summarize
from tests.bench import libraries


def bench(*argv: str) -> int:
    parser = argparse.ArgumentParser()
    add(parser.add_subparsers())
    args = parser.parse_args(["bench", *argv])
    code: int = args.run(args)
    return code


@pytest.fixture
def few(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the `crdt` topic to a size suitable for tests."""
    monkeypatch.setattr(crdt, "ENTRIES", 1000)
    monkeypatch.setattr(crdt, "WRITES", 200)
    monkeypatch.setattr(measure, "RUNS", 1)


@pytest.mark.usefixtures("few")
def test_json_goes_to_stdout_and_progress_to_stderr(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    libraries.install(monkeypatch)
    assert bench("crdt", "-o", "json") == 0
    printed = capsys.readouterr()
    answer = json.loads(printed.out)
    assert set(answer["machine"]) == {"python", "system", "cores"}
    measurements = {measurement["what"]: measurement for measurement in answer["figures"]}
    assert len(measurements) == len(answer["figures"]) == 28
    for measurement in measurements.values():
        assert measurement["topic"] == "crdt"
        assert 0 < measurement["low"] <= measurement["value"] <= measurement["high"]
        for beside in measurement["beside"]:
            assert 0 < beside["low"] <= beside["value"] <= beside["high"]
            assert beside["ratio"] > 0
    put, *_ = measurements.values()
    assert [beside["peer"] for beside in put["beside"]] == ["pycrdt"]
    assert put["bar"] == "≥ 1.5× pycrdt"
    assert printed.err.count("crdt: ") == 16


def test_bytecode_is_compiled_before_the_first_measurement(tmp_path, monkeypatch):
    sources = [tmp_path / "coterie/__init__.py", tmp_path / "gossip/wire/messages.py"]
    for source in sources:
        source.parent.mkdir(parents=True)
        source.touch()
    (tmp_path / "coterie/gossip").symlink_to("../gossip")
    compiled = []

    def check_bytecode(*_):
        compiled.extend(source for source in sources if Path(cache_from_source(source)).exists())
        return []

    monkeypatch.setattr("coterie.__file__", str(sources[0]))
    monkeypatch.setattr("sys.dont_write_bytecode", True)
    monkeypatch.setattr("coterie.bench.command.measure", check_bytecode)
    assert bench("peers") == 0
    assert compiled == sources


@pytest.mark.usefixtures("few")
def test_every_target_matches_a_measurement(monkeypatch: pytest.MonkeyPatch) -> None:
    libraries.uninstall(monkeypatch)
    measured = {measurement.label for measurement in crdt.measure(lambda _: None)}
    smaller = {
        target.replace("100,000", "1,000").replace("10,000", "100") for target in crdt.TARGETS
    }
    assert smaller <= measured


@pytest.mark.long
@pytest.mark.usefixtures("few")
def test_table_includes_installed_libraries(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    libraries.install(monkeypatch)
    assert bench("crdt") == 0
    heading, put, *_ = capsys.readouterr().out.splitlines()
    assert heading.split()[-2:] == ["others", "target"]
    assert re.search(r" writes/s +pycrdt [\d,]+ \([\d.]+×\) +≥ 1\.5× pycrdt", put)
    # Every put produces one update.
    assert libraries.Doc.updates == 1000
    # Every increment commits, and so do some map writes.
    assert libraries.LoroDoc.commits > 1000


@pytest.mark.long
@pytest.mark.usefixtures("few")
def test_table_marks_missing_libraries(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    libraries.uninstall(monkeypatch)
    assert bench("crdt") == 0
    heading, *lines = capsys.readouterr().out.splitlines()
    assert heading.split()[-2:] == ["others", "target"]
    assert sum("not installed" in line for line in lines) == 12
    assert not any(re.search(r"\d \([\d.]+×\)", line) for line in lines)


def test_table_is_plain_text_without_a_terminal(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    measurements = [
        summarize("crdt", "CPU", [0.1, 0.2, 0.3], "%"),
        summarize("crdt", "size", [7], "MiB"),
    ]
    monkeypatch.setattr(crdt, "measure", lambda _: iter(measurements))
    assert bench("crdt") == 0
    assert capsys.readouterr().out.splitlines() == [
        "topic  measurement  median  lowest  highest  unit",
        "crdt   CPU             0.2     0.1      0.3  %",
        "crdt   size              7       7        7  MiB",
    ]


def test_peers_topic_receives_against_option(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[object] = []

    def measured(_: object, **options: object) -> list[Measurement]:
        calls.append(options)
        return [summarize("peers", "w", [1.0], "s")]

    monkeypatch.setattr(peers, "measure", measured)
    assert bench("peers", "--against", "PYTHON") == 0
    assert calls == [{"full": False, "only": "", "against": "PYTHON"}]


def test_json_keeps_the_field_names_of_earlier_releases() -> None:
    row = summarize("t", "w", [2.0], "s", "≤ 1", {"other": [1.0]}).to_json()
    comparison = {"peer": "other", "value": 1.0, "low": 1.0, "high": 1.0, "ratio": 2.0}
    assert json.loads(json.dumps(row)) == {
        "topic": "t",
        "what": "w",
        "value": 2.0,
        "unit": "s",
        "low": 2.0,
        "high": 2.0,
        "beside": [comparison],
        "bar": "≤ 1",
    }


def test_unknown_topic_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        bench("nonsense")
    assert ended.value.code == 2
    assert "nonsense" in capsys.readouterr().err


@pytest.mark.parametrize("topic", TOPICS)
def test_every_topic_has_its_module(topic: str) -> None:
    assert callable(import_module(f"coterie.bench.{topic}").measure)


def test_measurement_reports_median_and_range() -> None:
    measurement = summarize("t", "w", [5.0, 1.0, 3.0], "u")
    assert (measurement.low, measurement.value, measurement.high) == (1.0, 3.0, 5.0)


def test_comparison_uses_per_round_ratios() -> None:
    beside = Comparison.between("other", [1.0, 20.0, 3.0], [2.0, 10.0, 1.0])
    assert (beside.low, beside.value, beside.high) == (1.0, 2.0, 10.0)
    # This is the median of the ratios 0.5, 2 and 3, not the ratio of the medians.
    assert beside.ratio == 2.0


def test_interleaved_runs_alternate_and_prepare_each_run() -> None:
    done: list[str] = []

    def contestant(name: str) -> Callable[[], Callable[[], object]]:
        def prepare() -> Callable[[], object]:
            done.append(f"prepare {name}")
            return lambda: done.append(f"run {name}")

        return prepare

    taken = run_interleaved({name: contestant(name) for name in "ab"})
    assert [len(samples) for samples in taken.values()] == [RUNS, RUNS]
    assert done == ["prepare a", "run a", "prepare b", "run b"] * RUNS


def test_rates_prepares_each_run() -> None:
    prepared: list[list[int]] = []

    def prepare() -> Callable[[int], object]:
        prepared.append([])
        return prepared[-1].append

    assert len(rates(prepare, 3)) == RUNS
    assert prepared == [[0, 1, 2]] * RUNS


@pytest.mark.parametrize(
    ("number", "text"),
    [
        (0.0, "0"),
        (0.0625, "0.0625"),
        (28.51, "28.5"),
        (99.99, "100"),
        (144.4, "144"),
        (212345.6, "212,000"),
        (-1234.0, "-1,230"),
    ],
)
def test_numbers_are_rounded_to_three_digits(number: float, text: str) -> None:
    assert format_number(number) == text


def test_columns_are_aligned() -> None:
    rows = [("topic", "what", "1", "20", "300", "u"), ("t", "w", "10", "2", "3", "unit")]
    assert format_plain_table(rows).splitlines() == [
        "topic  what   1  20  300  u",
        "t      w     10   2    3  unit",
    ]


def test_rows_are_printed_if_a_later_measurement_fails(monkeypatch, capsys) -> None:
    def measure_and_fail(_progress):
        yield summarize("crdt", "the first row", [1.0], "s")
        raise ChildProcessError

    monkeypatch.setattr(crdt, "measure", measure_and_fail)
    with pytest.raises(ChildProcessError):
        bench("crdt")
    assert "the first row" in capsys.readouterr().out
