"""An agent beside other hosts and embedded nodes."""

import subprocess
import sys

import pytest

from tests.adapters.host_agent.hosts import CONTENTS, Worker, has_exited, kill
from tests.ports import reserve_port
from tests.releases import LATEST_RELEASE, PACKAGES, extract_release
from tests.waiting import until

CLUSTER = {"cluster": "shop", "secret": "the secret of both hosts of the shop"}
OWNERS = "[shared_node().owner(key).name for key in range(50)]"


def test_shared_node_joins_an_agent_with_a_name_and_a_port_and_owns_all_keys(host):
    worker = host.start_worker(name="web", bind=f"127.0.0.1:{reserve_port()}", data_dir="data")
    key = worker("log_in()")
    assert worker(f"{key!r} in shared_node().map('django sessions')")
    name = worker("shared_node().name")
    assert worker("alive()") == sorted(["web", name])
    assert {*worker(OWNERS)} == {name}


@pytest.mark.long
def test_member_of_the_previous_release_agrees_on_the_owners(host):
    worker = host.start_worker()
    worker("alive()")
    extract_release(LATEST_RELEASE, PACKAGES, host.directory, None)
    program = f"""if True:
        import coterie, json, sys
        assert coterie.__file__.startswith({str(host.directory)!r})
        with coterie.BlockingNode(coterie.Config.local({host.application!r})) as node:
            shared_node = lambda: node
            for line in sys.stdin:
                print(json.dumps(dict(value=eval(json.loads(line)))), flush=True)
    """
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    old = Worker(host.spawn(sys.executable, "-c", program, **pipes))
    until(lambda: len(worker("alive()")) == old("len(node.members())") == 3)
    assert worker(OWNERS) == old(OWNERS)
    old.stop()
    until(lambda: {*worker(OWNERS)} == {worker("shared_node().name")})


def test_two_hosts_keep_their_data_through_a_replacement_and_kills(host, other_host):
    seeds = [f"127.0.0.1:{reserve_port()}" for _ in range(2)]
    first = host.start_worker(**CLUSTER, name="a", bind=seeds[0])
    keys = first("fill()")
    settings = CLUSTER | {"name": "b", "bind": seeds[1], "join": seeds[:1]}
    old = other_host.start_worker(**settings)
    assert old(f"contents({keys})") == CONTENTS
    agent, second = other_host.agent, other_host.start_worker(**settings, version="99")
    old.stop()
    until(lambda: second(f"user({keys[0]!r})") and has_exited(agent), 60)
    assert first(f"contents({keys})") == second(f"contents({keys})") == CONTENTS
    key = second("log_in()")
    kill(other_host.agent)
    assert second(f"user({key!r})") == "ann"
    key = first("log_in()")
    host.kill_all()
    assert second(f"user({key!r})") == "ann"


@pytest.mark.long
def test_site_switches_to_an_agent_and_back_with_reloads(host):
    server = host.start_gunicorn(data_dir="data", embedded=True)
    until(lambda: len(server("alive()")) == 2)
    keys, sessions = server("fill()"), []
    for embedded in (False, True, False):
        sessions.append(server("log_in()"))
        host.configure(data_dir="data", embedded=embedded)
        server.reload()
        assert server(f"contents({keys})") == CONTENTS
        assert {*server(f"[*map(user, {sessions})]")} == {"ann"}
        if embedded:
            until(lambda: not host.agents(), 40, interval=0.5)
    sessions.append(server("log_in()"))
    host.kill_all()
    worker = host.start_worker(data_dir="data")
    assert {*worker(f"[*map(user, {sessions})]")} == {"ann"}
    assert worker(f"contents({keys})") == CONTENTS


@pytest.mark.long
@pytest.mark.parametrize("data_dir", [None, "data"])
def test_two_hosts_rotate_their_secret_one_after_the_other(host, other_host, data_dir):
    seeds = {each: f"127.0.0.1:{reserve_port()}" for each in (host, other_host)}

    def start(each, **changes):
        own = {"name": each.application, "bind": seeds[each], "data_dir": data_dir}
        return each.start_worker(**CLUSTER | own | changes, join=[*seeds.values()])

    workers = {each: start(each) for each in seeds}
    sessions = [worker("log_in()") for worker in workers.values()]
    keys = workers[host]("fill()")
    until(lambda: workers[other_host](f"contents({keys})") == CONTENTS)
    secret = host.directory / "secret"
    secret.write_text("another secret of both hosts of the shop")
    subprocess.run(
        ["coterie", "--application", host.application, "keys", "add", secret], check=True
    )
    for each in seeds:
        old, agent = workers[each], each.agent
        workers[each] = start(each, secret=secret.read_text())
        old.stop()
        until(lambda agent=agent: has_exited(agent), 60)
        assert workers[each](f"contents({keys})") == CONTENTS
        sessions += [worker("log_in()") for worker in workers.values()]
    for worker in workers.values():
        until(lambda worker=worker: all(worker(f"[*map(user, {sessions})]")))
        assert worker(f"contents({keys})") == CONTENTS


@pytest.mark.long
def test_agent_has_the_sessions_of_all_killed_embedded_nodes(host):
    first, second = (host.start_worker(data_dir="data", embedded=True) for _ in range(2))
    until(lambda: len(first("alive()")) == len(second("alive()")) == 2)
    first.stop()
    keys = second("fill()")
    host.kill_all()
    assert host.start_worker(data_dir="data")(f"contents({keys})") == CONTENTS


@pytest.mark.long
@pytest.mark.parametrize("data_dir", [None, "data"])
def test_agent_beside_an_embedded_node_is_restarted_and_replaced(host, data_dir):
    old = host.start_worker(**CLUSTER, data_dir=data_dir)
    keys = old("alive()\nfill()")
    kill(host.agent)
    assert old(f"contents({keys})") == CONTENTS
    agent = host.agent
    new = host.start_worker(**CLUSTER | {"secret": "new " * 8}, data_dir=data_dir)
    new("alive()")
    old.stop()
    until(lambda: has_exited(agent), 60)
    assert new(f"contents({keys})") == CONTENTS
    until(lambda: len(new("alive()")) == 2)
