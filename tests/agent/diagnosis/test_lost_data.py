"""Real agents report lost data in the log, the metrics and `coterie doctor`."""

import json
import shlex
from urllib.request import urlopen

from tests.agent.diagnosis.lossy_cluster import kill_with_shards, lossy_cluster, start
from tests.agent.http.scraping import families, sample
from tests.cli.running import run, run_failing, run_ok
from tests.waiting import until


def gauge(agent):
    with urlopen(f"{agent.http}/metrics", timeout=10) as response:
        return sample(families(response.read().decode())["coterie_data_losses"])


def loss_findings(agent, capsys):
    """Run `coterie doctor`, and return its findings about lost data."""
    capsys.readouterr()
    code = run("doctor", "--agent", agent.http, "-o", "json")
    findings = json.loads(capsys.readouterr().out)["findings"]
    assert code == bool(findings)
    return [each for each in findings if each["check"] == "data.lost"]


def test_loss_of_shards_is_reported_by_every_member_until_it_is_dismissed(capsys):
    with lossy_cluster("a", "b's", "c", "late") as (a, b, _, late):
        assert gauge(a) == 0
        kill_with_shards(b)
        until(lambda: gauge(a) == 1)
        start(late, a)
        start(b, a)
        for agent in a, late:
            until(lambda agent=agent: "data was lost with b's" in agent.log.read_text())
            assert gauge(agent) == 1
            [finding] = loss_findings(agent, capsys)
            assert finding["what"] == "data was lost with b's, so entries may be missing"
            assert finding["remedy"].startswith("restore a backup")
        _, *arguments = shlex.split(finding["remedy"].split("`")[1])
        until(lambda: late.view().states["b's"] == "alive")
        assert run_ok(capsys, *arguments, "--agent", late.http) == (
            "b's is alive; its report of lost data is dismissed\n"
        )
        until(lambda: gauge(a) == gauge(b) == gauge(late) == 0)
        assert loss_findings(a, capsys) == []
        assert a.view().states["b's"] == "alive"
        run_failing(capsys, 4, *arguments, "--agent", late.http)
