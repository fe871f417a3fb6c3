"""What `doctor` and `wait` report on each side of a partition between real agents."""

import json

import pytest

from tests.agent.clusters import agents_with_options, partition
from tests.cli.running import run, run_failing, run_ok
from tests.waiting import until


def doctor(capsys, agent):
    capsys.readouterr()
    assert run("doctor", "--agent", agent.http) == 1
    return capsys.readouterr().out


def wait(capsys, agent, *options):
    return run_ok(capsys, "wait", "--for", "converged", "--agent", agent.http, *options)


@pytest.mark.parametrize(
    ("names", "size", "options"),
    [
        pytest.param("abc", 1, [], id="default"),
        pytest.param("abc", 1, ["--expected", "3"], id="expected", marks=pytest.mark.long),
        pytest.param("abcd", 2, [], id="even split", marks=pytest.mark.long),
    ],
)
def test_tools_recognize_a_partition(capsys, names, size, options):
    with agents_with_options(names, "--copies", "1", *options) as agents:
        first, last = agents[0], agents[-1]
        # On a majority, the remedies for these shards and for this service are `force-leave`.
        last.client.request("PUT", "v1", "sharded", "carts", "k", body="1")
        check = "--ttl", "10m"
        run_ok(capsys, "services", "register", "shop", *check, "--agent", last.http)
        run_ok(capsys, "wait", "--for", "shards", "--agent", last.http)
        until(lambda: first.client.get("v1", "services")["services"])
        assert wait(capsys, first) == ""
        assert json.loads(wait(capsys, first, "-o", "json"))["not_compared"] == []

        partition(agents[:size], agents[size:])
        others = ", ".join(names[size:])
        report = doctor(capsys, first)
        assert f"sees {size} of {len(names)} expected members, so it is in a minority" in report
        assert f"partition; try: check the network to {others}," in report
        assert "shards are unreachable" in report
        assert f"{last.name} has failed, so its checks are not running" in report
        assert "force-leave" not in report
        is_even = 2 * size == len(names)
        report = doctor(capsys, last)
        assert ("minority" in report, "force-leave" in report) == (is_even, not is_even)

        assert wait(capsys, first).endswith(f"converged; could not compare with {others}\n")
        assert json.loads(wait(capsys, last, "-o", "json")) == {
            "not_compared": [*names[:size]],
            "unknown_members": 0,
        }


@pytest.mark.parametrize(("expected", "described"), [("3", "2 unknown members"), ("a,b,c", "b, c")])
def test_wait_reports_expected_members_that_never_joined(capsys, expected, described):
    with agents_with_options("a", "--expected", expected) as (agent,):
        assert wait(capsys, agent).endswith(f"could not compare with {described}\n")


def test_wait_timeout_names_the_members_that_were_not_compared(capsys, monkeypatch):
    responses = {
        "status": {"converged": False, "quorum": {"present": 2, "expected": 2, "missing": []}},
        "members": {
            "members": [
                {"name": "b", "state": "suspect"},
                {"name": "exited", "state": "failed"},
                {"name": "gone", "state": "left"},
                {"name": "shell", "state": "failed", "observer": True},
            ]
        },
    }
    monkeypatch.setattr("coterie.agent.client.Client.get", lambda _, __, path: responses[path])
    arguments = "wait", "--for", "converged", "--timeout", "0s", "--agent", "unix:unused"
    assert "; could not compare with b, exited; try:" in run_failing(capsys, 1, *arguments)


@pytest.mark.parametrize("expected", [1, 2])
def test_backup_is_refused_only_in_a_minority(capsys, tmp_path, expected):
    with agents_with_options("a", "--expected", str(expected)) as (agent,):
        status = run("backup", str(tmp_path / "backup"), "--agent", agent.http)
        assert status == (4 if expected == 2 else 0)
        assert ("in a minority" in capsys.readouterr().err) == (expected == 2)
        assert (tmp_path / "backup").exists() == (expected == 1)
