"""The checks of one node: when a run changes a state, and when it does not."""

import pytest
import trio

from coterie import Node
from coterie.node import service_definitions as definitions
from coterie.node.discovery import check_runners as probes
from coterie.node.discovery import checks
from coterie.node.system import Machine
from tests.node.test_node import config, until

RESULTS = {"p": "passing", "w": "warning", "c": "critical"}


@pytest.fixture
def results(monkeypatch):
    """What the checks find, a letter for each run; the last one stays."""
    runs = {}

    async def probe(check, _):
        await trio.lowlevel.checkpoint()
        if check.target == "hangs:1":
            await trio.sleep_forever()
        left = runs[check.target]
        return RESULTS[left.pop(0) if len(left) > 1 else left[0]], f"{len(left)} left"

    monkeypatch.setattr(probes, "probe", probe)
    monkeypatch.setattr(checks, "FIRST_WITHIN", 0.0)
    monkeypatch.setattr(definitions, "INTERVAL_MIN", 0.0)
    return runs


@pytest.fixture
def noted(monkeypatch):
    """The states that checks get, without repetitions: a reader may miss some."""
    states, honest = ["critical"], checks.Checks._note

    def note(self, running, status, output):
        states.extend([status] if states[-1] != status else [])
        honest(self, running, status, output)

    monkeypatch.setattr(checks.Checks, "_note", note)
    return states


@pytest.mark.parametrize(
    ("runs", "options", "states"),
    [
        ("pcp", {}, ["critical", "passing", "critical", "passing"]),
        ("pcpccp", {"failures_before_critical": 2}, ["critical", "passing", "critical", "passing"]),
        (
            "pcccp",
            {"failures_before_critical": 3, "failures_before_warning": 2},
            ["critical", "passing", "warning", "critical", "passing"],
        ),
        ("pcppwcp", {"success_before_passing": 2}, ["critical", "passing", "warning", "critical"]),
    ],
)
async def test_thresholds_hold_against_flapping(results, noted, runs, options, states):
    results["a:1"] = list(runs)
    async with Node(config("a")) as a:
        a.services.register("web", check={"tcp": "a:1", "interval": "10ms", **options})
        await until(lambda: len(noted) >= len(states))
        assert noted[: len(states)] == states


async def test_a_check_that_hangs_holds_up_no_other(results):
    results["a:1"] = ["p"]
    async with Node(config("a")) as a:
        for number in range(100):
            a.services.register(f"stuck-{number}", check={"tcp": "hangs:1"})
        a.services.register("web", check={"tcp": "a:1"})
        await until(lambda: a.services.healthy("web"))


async def test_an_instance_that_stays_critical_is_deregistered(results, monkeypatch, caplog):
    monkeypatch.setattr(definitions, "DEREGISTER_MIN", 0.0)
    results["a:1"] = ["c"]
    async with Node(config("a")) as a:
        gone = {"deregister_critical_service_after": "50ms"}
        a.services.register(
            "web", check=[{"tcp": "a:1", "interval": "10ms", **gone}, {"ttl": "1h"}]
        )
        await until(lambda: not a.services.instances("web"))
        with pytest.raises(KeyError):
            a.services.report("service:web:2", "passing")
    assert "'web' is deregistered" in caplog.text


async def test_time_in_which_nobody_looked_does_not_count_as_critical(results, monkeypatch):
    results["a:1"] = ["c"]
    async with Node(config("a")) as a:
        now = [a._runtime.system.uptime()]
        monkeypatch.setattr(a._runtime.checks, "_uptime", lambda: now[0])
        gone = {"deregister_critical_service_after": "1m"}
        a.services.register("web", check={"tcp": "a:1", "interval": "10s", "timeout": "1s", **gone})
        (running,) = a._runtime.checks._running.values()
        for _ in range(5):  # the machine sleeps for an hour each time
            a._runtime.checks._note(running, "critical", "refused")
            now[0] += 3600
        assert running.critical_for == 44
        assert a.services.own()
        for _ in range(2):
            a._runtime.checks._note(running, "critical", "refused")
            now[0] += 10
        assert not a.services.own()


class Restarts:
    """One member that restarts with its disk, and a time that a test moves."""

    def __init__(self, monkeypatch, path):
        self.uptime = self.ahead = 0.0
        self._config = config("a", data_dir=path)
        for name, clock in (
            ("uptime", lambda _: 1000 + self.uptime),
            ("wall", lambda _: round((1.8e9 + self.uptime + self.ahead) * 1e9)),
        ):
            monkeypatch.setattr(Machine, name, clock)

    def node(self):
        return Node(self._config)

    def status(self, a):
        a._runtime.checks._miss_reports()
        ((check,),) = a.services.machine_checks().values()
        return check.status


async def test_the_age_of_a_report_outlasts_restarts(monkeypatch, tmp_path):
    time = Restarts(monkeypatch, tmp_path)
    async with time.node() as a:
        a.services.add_check(None, {"ttl": "25h", "id": "backup"})
        a.services.report("backup", "passing")
    for _ in range(4):
        time.uptime += 6 * 3600
        async with time.node() as a:
            assert time.status(a) == "passing"
            a.services.register("other", check={"ttl": "1h"})
    time.uptime += 2 * 3600
    async with time.node() as a:
        assert time.status(a) == "critical"
        a.services.report("backup", "passing")
        assert time.status(a) == "passing"


async def test_no_step_of_a_clock_renews_a_check(monkeypatch, tmp_path):
    time = Restarts(monkeypatch, tmp_path)
    async with time.node() as a:
        a.services.add_check(None, {"ttl": "25h", "id": "backup"})
        a.services.report("backup", "passing")
        time.uptime += 24 * 3600
        time.ahead = -(10**9)
        assert time.status(a) == "passing"
        time.uptime += 2 * 3600
        assert time.status(a) == "critical"
        time.ahead = 0
        a.services.report("backup", "passing")
    time.uptime += 26 * 3600
    time.ahead = -(10**9)  # the machine has no clock of its own
    monkeypatch.setattr(Machine, "boot", lambda _: "another")
    async with time.node() as a:
        assert time.status(a) == "passing"
        time.ahead = 0
        assert time.status(a) == "critical"


async def test_a_check_that_is_registered_again_keeps_the_age_of_its_report(monkeypatch, tmp_path):
    time = Restarts(monkeypatch, tmp_path)
    for at in (0, 6, 6, 6):
        time.uptime += at * 3600
        async with time.node() as a:
            a.services.register("job", check={"ttl": "16h", "id": "done"})
            a._runtime.checks._miss_reports()
            if not at:
                a.services.report("done", "passing")
            status = "critical" if time.uptime > 16 * 3600 else "passing"
            assert a.services.one("job").status == status


async def test_a_clock_that_is_wrong_at_the_start_takes_no_service_away(monkeypatch, tmp_path):
    time = Restarts(monkeypatch, tmp_path)
    boots = ["first"]
    monkeypatch.setattr(Machine, "boot", lambda _: boots[-1])
    async with time.node() as a:
        a.services.add_check(None, {"ttl": "1h", "id": "backup"})
        a.services.report("backup", "passing", "done")
    time.ahead = 7200
    async with time.node() as a:
        assert time.status(a) == "passing"  # the uptime tells
    boots.append("second")
    time.ahead = 14400
    async with time.node() as a:
        assert time.status(a) == "critical"
        time.ahead = 7200
        assert time.status(a) == "passing"
        time.uptime += 3601
        assert time.status(a) == "critical"


async def test_what_a_program_reports_is_shown_without_logins():
    async with Node(config("a")) as a:
        a.services.register("web", check={"ttl": "1h"})
        a.services.report("service:web", "warning", "https://ann:hunter2@db.test/x is slow")
        (instance,) = a.services.instances("web")
        assert instance.checks[0].output == "https://(hidden)@db.test/x is slow"
