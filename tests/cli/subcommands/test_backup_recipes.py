"""Runs the commands of each recipe on the backups page against real agents."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

from coterie import BlockingNode, Config
from coterie.agent import attach
from tests.agent.clusters import ready_agents
from tests.cli.running import run, run_ok, run_reporting
from tests.manual import ROOT
from tests.waiting import until

PAGE = (Path(__file__).parents[3] / "docs/how-to/backups.md").read_text()

RENEWAL = "Renewing an aged cluster"

RECIPES = {
    section.partition("\n")[0]: commands
    for section in re.split(r"(?m)^#+ ", PAGE)
    if (commands := re.findall(r"(?m)^\$ coterie (.*)", section))
}


def test_each_recipe_recovers_from_its_accident(application, capsys, monkeypatch, tmp_path):
    remaining = dict(RECIPES)

    def follow(heading):
        for command in remaining.pop(heading):
            words = [application if word == "shop" else word for word in command.split()]
            assert run(*words) == 0, capsys.readouterr()
        return capsys.readouterr().err

    def coterie(command):
        return run_ok(capsys, *command.split()).strip()

    def count_present(agent):
        return json.loads(coterie(f"--agent {agent.http} info -o json"))["quorum"]["present"]

    monkeypatch.chdir(tmp_path)
    with ready_agents(["db-1", "db-2"]) as (survivor, lost):
        monkeypatch.setenv("COTERIE_AGENT", survivor.http)
        coterie("map put prices milk 2")
        coterie("set add admins mallory")
        coterie("bounded increment stock 90")
        coterie("sharded put carts ann 1")
        assert "holds 4 entries" in follow("Back up and restore")

        coterie("set remove admins mallory")
        coterie("drop prices")
        assert "1 added, 0 changed, 0 kept, 0 removed" in follow("One map was deleted")
        assert (coterie("map get prices milk"), coterie("set get admins")) == ("2", "")

        coterie("map put prices milk 0")
        coterie("map put prices tea 3")
        report = follow("Values were overwritten or added")
        assert report.count("0 added, 1 changed, 0 kept, 1 removed") == 2
        assert report.startswith("would remove prices['tea']\n")
        assert coterie("map get prices milk") == "2"
        assert coterie("map get prices tea --default none") == '"none"'
        coterie("map put prices tea 3")

        # Only the lost disk and the backup have the next write.
        coterie("wait --for shards")
        survivor.kill()
        coterie(f"--agent {lost.http} map put prices rice 4")
        # The refusal depends on whether the agent has noticed the failure.
        until(lambda: count_present(lost) == 1)
        assert run("--agent", lost.http, "backup", "nightly.backup") == 4
        assert "in a minority (1 of 2 members)" in capsys.readouterr().err
        assert run("--agent", lost.http, "backup", "nightly.backup", "--allow-unready") == 0
        lost.kill()
        shutil.rmtree(lost.directory / lost.name)
        survivor.start(join=[])
        until(survivor.is_ready)
        assert "1 added" in follow("A disk was lost")
        assert (coterie("map get prices rice"), coterie("sharded get carts ann")) == ("4", "1")

    with ready_agents(["db-1"]) as (new,):
        monkeypatch.setenv("COTERIE_AGENT", new.http)
        coterie("map put prices milk 1")
        coterie("bounded increment stock 100")
        follow("Everything was lost")
        assert (coterie("map get prices milk"), coterie("sharded get carts ann")) == ("2", "1")
        until(lambda: run("bounded", "decrement", "stock", "90") == 0)
        assert json.loads(coterie("bounded get stock -o json"))["value"] == 0

        coterie("map put orders ann 1")
        run_reporting(capsys, "backup", "production.backup")
        with ready_agents(["test-1"]) as (test,):
            run_reporting(capsys, "--agent", test.http, "restore", "production.backup")
            coterie(f"--agent {test.http} map put prices milk 5")
            coterie(f"--agent {test.http} drop orders")
            run_reporting(capsys, "--agent", test.http, "backup", "other.backup")
        assert run("restore", "other.backup") != 0
        assert "the restore would remove 1 of" in capsys.readouterr().err
        output = follow("The restore was refused")
        assert "1 in 'orders'" in output
        assert "1 added" in output
        assert (coterie("map get prices milk"), coterie("map get orders ann")) == ("5", "1")

        coterie("map put customers ann@example.org Ann")
        follow("Erasing data")
        assert run("map", "get", "customers", "ann@example.org") == 1

    monkeypatch.delenv("COTERIE_AGENT")
    with BlockingNode(Config.local(application)) as node:
        attach(node)
        follow("Sessions and cached objects")
        assert node.map("prices")["rice"] == 4
    assert not remaining


def test_renewal_moves_the_data_into_a_young_cluster(capsys, monkeypatch, tmp_path):
    page = (ROOT / "docs/how-to/upgrades.md").read_text()
    section = page.partition(f"## {RENEWAL}")[2].partition("\n## ")[0]
    wait, backup, convert, restore = re.findall(r"(?m)^ +\$ \w+ (.*)", section)
    program, *arguments = convert.split()

    def coterie(command):
        return run_ok(capsys, *command.split()).strip()

    monkeypatch.chdir(tmp_path)
    with ready_agents(["old"]) as (old,):
        monkeypatch.setenv("COTERIE_AGENT", old.http)
        coterie("bounded increment stock 90")
        coterie("sharded put carts ann 1")
        coterie(wait)
        run_reporting(capsys, *backup.split())
    subprocess.run([sys.executable, ROOT / program, *arguments], check=True)
    with ready_agents(["young"]) as (young,):
        monkeypatch.setenv("COTERIE_AGENT", young.http)
        run_reporting(capsys, *restore.split())
        assert coterie("sharded get carts ann") == "1"
        until(lambda: run("bounded", "decrement", "stock", "90") == 0)
