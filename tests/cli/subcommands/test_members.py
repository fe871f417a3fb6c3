"""The subcommands for members: `members`, `rtt`, `tags`, `force-leave`, `why`, and others."""

import json
import re
from collections.abc import Iterator
from typing import Any

import pytest

from coterie.agent.client import AgentProblemError
from coterie.cli.command import main
from coterie.cli.demo.cluster import Agent, block
from coterie.cli.subcommands import members
from tests.agent.clusters import Cluster
from tests.cli.running import Output, run_failing, run_ok
from tests.ports import reserve_port
from tests.waiting import until

LISTED = [
    {"name": name, "state": state, "tags": tags, "address": "-", "rtt": None, "id": "-"}
    for name, state, tags in [
        ("a", "alive", {"role": "db", "zone": "eu-1"}),
        ("b", "alive", {"role": "web", "zone": "eu-2", "note": "x=y", "spare": ""}),
        ("c", "failed", {"role": "db", "zone": "us-1"}),
        ("d", "suspect", {"role": "db2"}),
        ("e", "left", {}),
    ]
]


@pytest.mark.parametrize(
    ("options", "names"),
    [
        ("", "abcde"),
        ("--state alive", "ab"),
        ("--state suspect", "d"),
        ("--state FAILED", "c"),
        ("--state left", "e"),
        ("--tag role=db", "ac"),
        ("--tag role=db*", ""),
        ("--tag role~db*", "acd"),
        ("--tag role~*", "abcd"),
        ("--tag spare=", "b"),
        ("--tag note=x=y", "b"),
        ("--tag role=db --tag zone~eu-?", "a"),
        ("--tag role=db --tag role=db --state failed", "c"),
    ],
)
def test_members_filters_the_table_and_the_json(capsys, monkeypatch, options, names):
    def read(_, *path):
        """Respond like any agent, and accept no query parameter."""
        assert path == ("v1", "members")
        return {"members": list(LISTED)}

    monkeypatch.setattr(members, "read", read)
    _, *rows = run_ok(capsys, "members", *options.split()).splitlines()
    assert [row.split()[0] for row in rows] == list(names)
    content = json.loads(run_ok(capsys, "members", *options.split(), "-o", "json"))
    assert content == {"members": [member for member in LISTED if member["name"] in names]}


def test_members_finds_a_tag_that_is_too_long_for_a_query(agent: Agent, capsys: Output) -> None:
    tag = "long=" + "v" * 300
    assert "solo" not in run_ok(capsys, "members", "--state", "alive", "--tag", tag)
    run_ok(capsys, "tags", "set", tag)
    assert "solo" in run_ok(capsys, "members", "--state", "alive", "--tag", tag)
    run_ok(capsys, "tags", "delete", "long")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--state dead", "dead.*alive.*suspect.*failed.*left"),
        ("--tag role", "TAG=TEXT"),
        ("--tag role=db --tag role=web", "both 'db' and 'web'"),
    ],
)
def test_members_rejects_an_invalid_filter(agent, capsys, options, message):
    assert re.search(message, run_failing(capsys, 2, "members", *options.split()))


def test_rtt_prints_time_and_fails_for_unknown_member(agent: Agent, capsys: Output) -> None:
    assert run_ok(capsys, "rtt", "solo") == "0.000 ms\n"
    assert json.loads(run_ok(capsys, "rtt", "solo", "solo", "-o", "json"))["rtt"] == 0.0
    assert "no member 'x'" in run_failing(capsys, 1, "rtt", "solo", "x")


def test_tags_are_set_listed_and_deleted(agent: Agent, capsys: Output) -> None:
    assert run_ok(capsys, "tags", "set", "zone=a", "rack=b=c") == ""
    assert "rack  b=c\nzone  a\n" in run_ok(capsys, "tags", "get")
    assert json.loads(run_ok(capsys, "tags", "get", "-o", "json"))["tags"]["zone"] == "a"
    run_ok(capsys, "tags", "set", "large=" + "v" * 4000)
    assert max(map(len, run_ok(capsys, "members").splitlines())) < 200
    assert "v" * 4000 in run_ok(capsys, "members", "-o", "json")
    assert run_ok(capsys, "tags", "delete", "zone", "rack", "large") == ""
    assert "no tag 'zone'" in run_failing(capsys, 1, "tags", "delete", "zone")
    assert "more than 256 tags" in run_failing(capsys, 2, "tags", "set", "k=" + "v" * 4096)
    assert "is not KEY=VALUE" in run_failing(capsys, 2, "tags", "set", "zone")


def test_force_leave_fails_for_unknown_member(agent: Agent, capsys: Output) -> None:
    assert "no member 'x'" in run_failing(capsys, 1, "force-leave", "x")


def test_doctor_lists_an_absent_directory_until_it_is_declared_gone(capsys: Output) -> None:
    cluster = Cluster(["a", "b"])
    a, b = cluster.agents
    try:
        a.start(join=[])
        until(a.is_ready)
        b.start(join=[a.gossip])
        until(b.is_ready)
        b.terminate()
        until(lambda: states(cluster) == {"a": "alive", "b": "left"})
        assert run_text(capsys, a, "erase", "people") == (1, "not yet confirmed by b\n")
        command = f"`coterie force-leave b --disk-gone --agent {a.http}`"
        assert command in run_text(capsys, a, "doctor")[1]
        assert run_text(capsys, a, "force-leave", "a", "b", "--disk-gone") == (
            4,
            "b marked as left; its data directory is declared gone\n",
        )
        assert run_json(capsys, a, "doctor")[1]["measured"]["absent_directories"] == []
        assert run_text(capsys, a, "erase", "people") == (0, "erased on all members\n")
    finally:
        cluster.close(keep_logs=False)


def test_force_leave_requires_either_names_or_all_failed(agent: Agent, capsys: Output) -> None:
    assert "pass a NAME, or --all-failed" in run_failing(capsys, 2, "force-leave")
    assert "cannot be combined" in run_failing(capsys, 2, "force-leave", "--all-failed", "x")


def test_all_failed_succeeds_without_failed_members(agent: Agent, capsys: Output) -> None:
    assert run_ok(capsys, "force-leave", "--all-failed") == "no member has failed\n"
    assert run_ok(capsys, "force-leave", "--all-failed", "-o", "json") == ""


def test_all_failed_works_on_an_agent_that_started_after_the_failures(capsys: Output) -> None:
    cluster = Cluster(["a", "b", "c", "late"])
    a, b, c, late = cluster.agents
    try:
        for agent in a, b, c:
            agent.start(join=[a.gossip] if a.gossip else [])
            until(agent.is_ready)
        until(lambda: states(cluster) == dict.fromkeys("abc", "alive"))
        b.kill()
        c.kill()
        until(lambda: states(cluster) == {"a": "alive", "b": "failed", "c": "failed"})
        late.start(join=[a.gossip])
        until(late.is_ready)
        until(lambda: not main(["wait", "--for", "ready", "--agent", late.http]))
        # Two of four members are no majority, so the doctor does not suggest the command.
        remedy = "reconnect or restart the missing members"
        assert f"failed: b, c; try: {remedy}" in run_text(capsys, late, "doctor")[1]
        assert run_text(capsys, late, "force-leave", "--all-failed") == (
            0,
            "b marked as left\nc marked as left\n",
        )
        until(lambda: states(cluster) == {"a": "alive", "b": "left", "c": "left", "late": "alive"})
    finally:
        cluster.close(keep_logs=False)


def test_all_failed_skips_members_that_are_not_failed_at_their_turn(
    monkeypatch: pytest.MonkeyPatch, capsys: Output
) -> None:
    """A scripted agent changes the states between requests, which real agents do too rarely."""
    listed = {"alive": "alive", "suspect": "suspect", "left": "left"}
    listed |= dict.fromkeys(["relapsed", "recovered", "removed", "refused", "gone"], "failed")
    current, forced = listed | {"relapsed": "suspect"}, []

    def read(_, *path):
        if path == ("v1", "members"):
            return {"members": [{"name": name, "state": listed[name]} for name in listed]}
        if path[2] not in current:
            raise AgentProblemError(404, {})
        return {"state": current[path[2]]}

    def write(_, __, *path, query=None):
        name = path[2]
        forced.append(name)
        if name == "gone":
            return {"name": name}
        if name == "recovered":
            current[name] = "alive"
        if name == "removed":
            del current[name]
        raise AgentProblemError(409 if name in current else 404, {"detail": f"{name}: no"})

    monkeypatch.setattr(members, "read", read)
    monkeypatch.setattr(members, "write", write)
    arguments = ["force-leave", "--all-failed", "--agent", "unix:unused"]
    assert main(arguments) == 4
    out, err = capsys.readouterr()
    assert forced == ["recovered", "removed", "refused", "gone"]
    assert out.count("skipped") == 3
    assert out.endswith("gone marked as left\n")
    assert err == "coterie: refused: no\n"
    del listed["refused"]
    current |= listed
    current["relapsed"] = "suspect"
    assert main(arguments) == 0


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[Cluster]:
    cluster = Cluster(["a", "b", "c"])
    try:
        cluster.agents[0].start(join=[])
        until(cluster.agents[0].is_ready)
        yield cluster
    finally:
        cluster.close(keep_logs=False)


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Cluster:
    """Return three live agents, restarting any that an earlier test killed."""
    first, *others = shared_cluster.agents
    absent = [agent for agent in others if agent.pid is None]
    for agent in absent:
        agent.start(join=[first.gossip])
    until(lambda: all(agent.is_ready() for agent in absent))
    until(lambda: states(shared_cluster) == {"a": "alive", "b": "alive", "c": "alive"})
    return shared_cluster


def states(cluster: Cluster) -> dict[str, str] | None:
    """Return the member states if all running agents agree on them, or else None."""
    views = [dict(view.states) for view in cluster.views().values() if view is not None]
    return views[0] if all(view == views[0] for view in views) else None


def run_json(capsys: Output, agent: Agent, *arguments: str) -> tuple[int, Any]:
    """Run a subcommand against `agent`, and return its exit code and decoded JSON output."""
    capsys.readouterr()
    code = main([*arguments, "--agent", agent.http, "-o", "json"])
    return code, json.loads(capsys.readouterr().out)


def run_text(capsys: Output, agent: Agent, *arguments: str) -> tuple[int, str]:
    """Run a subcommand against `agent`, and return its exit code and text output."""
    capsys.readouterr()
    code = main([*arguments, "--agent", agent.http])
    return code, capsys.readouterr().out


def test_killed_member_is_explained_by_why_and_removed_by_force_leave(
    cluster: Cluster, capsys: Output
) -> None:
    a, _, c = cluster.agents
    code, why = run_json(capsys, a, "why", "c")
    assert (code, why["name"]) == (0, "c")
    # A busy host may cause false suspicions, which are then refuted.
    assert {each["outcome"] for each in why["cases"]} <= {"refuted"}
    c.kill()
    until(lambda: states(cluster) == {"a": "alive", "b": "alive", "c": "failed"})
    code, why = run_json(capsys, a, "why", "c")
    assert code == 0
    assert {each["name"] for each in why["cases"][0]["accusers"]} == {"a", "b"}
    assert why["cases"][0]["outcome"] == "failed"
    assert "accused by" in run_text(capsys, a, "why", "c")[1]
    assert run_json(capsys, a, "force-leave", "c") == (0, {"name": "c"})
    until(lambda: states(cluster) == {"a": "alive", "b": "alive", "c": "left"})
    # A second force-leave fails, because the member has already left.
    assert main(["force-leave", "c", "--agent", a.http]) == 4


@pytest.mark.long
def test_info_suggests_force_leave_for_all_missing_members(
    cluster: Cluster, capsys: Output
) -> None:
    a, b, c = cluster.agents
    b.kill()
    c.kill()
    until(lambda: states(cluster) == {"a": "alive", "b": "failed", "c": "failed"})
    assert run_json(capsys, a, "info")[1]["quorum"]["missing"] == ["b", "c"]
    shown_lines = run_text(capsys, a, "info")[1].splitlines()
    assert ["missing", "members", "b,", "c"] in [line.split() for line in shown_lines]
    remedy = next(line for line in shown_lines if "force-leave" in line)
    subcommand, *names = remedy.partition("coterie ")[2].split()
    assert run_text(capsys, a, subcommand, "x", *names) == (
        1,
        "b marked as left\nc marked as left\n",
    )
    until(lambda: states(cluster) == {"a": "alive", "b": "left", "c": "left"})
    assert "missing" not in run_text(capsys, a, "info")[1]


def test_reachability_shows_blocked_link_without_failing_members(
    cluster: Cluster, capsys: Output
) -> None:
    a, b, c = cluster.agents
    all_reachable: tuple[int, Any] = (0, {"unreached": [], "more": {}, "silent": []})
    # Earlier tests restart b and c. A restarted member delays the first query of each origin until
    # the origin has said where its stream starts, which a cannot do once the link is blocked.
    until(lambda: run_json(capsys, a, "reachability") == all_reachable)
    until(lambda: run_json(capsys, c, "reachability") == all_reachable)
    block(a, [b])
    block(b, [a])
    both = [{"from": "a", "to": "b", "others": True}, {"from": "b", "to": "a", "others": True}]
    until(lambda: run_json(capsys, c, "reachability")[1]["unreached"] == both)
    assert run_json(capsys, a, "reachability") == (1, {"unreached": both, "more": {}, "silent": []})
    code, text = run_text(capsys, c, "reachability")
    assert code == 1
    assert [line.split() for line in text.splitlines()[1:]] == [
        ["a", "b", "other", "members", "reach", "it"],
        ["b", "a", "other", "members", "reach", "it"],
    ]
    seen = {m["state"] for agent in (a, b, c) for m in agent.client.get("v1", "members")["members"]}
    assert seen <= {"alive", "suspect"}
    cluster.heal()
    until(lambda: run_json(capsys, c, "reachability") == all_reachable)
    assert run_text(capsys, c, "reachability") == (0, "all members can reach each other\n")


def test_join_reports_unresponsive_address(cluster: Cluster, capsys: Output) -> None:
    first, second, _ = cluster.agents
    wrong = f"127.0.0.1:{reserve_port()}"
    line = run_failing(capsys, 1, "join", wrong, "--timeout", "100ms", "--agent", first.http)
    assert line.startswith(f"coterie: no response from {wrong}")
    assert run_ok(capsys, "join", second.gossip, "--agent", first.http) == (
        f"joined through {second.gossip}\n"
    )


def test_wait_timeout_explains_unmet_condition(cluster: Cluster, capsys: Output) -> None:
    def wait_error(condition: str) -> str:
        arguments = "wait", "--for", condition, "--timeout", "0s", "--agent", cluster.agents[0].http
        return run_failing(capsys, 1, *arguments)

    assert wait_error("members=2").endswith("3 members are alive; try: use --for members=2+\n")
    hint = r"3 members are alive; try: run `coterie members --agent \S+`\n$"
    assert re.search(hint, wait_error("members=4"))
    assert wait_error("state:b=failed").endswith("b is alive\n")
    assert "unknown member 'bb' (did you mean b?)" in wait_error("state:bb=alive")
