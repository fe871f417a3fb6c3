"""What the dashboard shows is current, exact, or marked as partial."""

import json
import os
import shlex
import signal
import socket
import subprocess
import sys
import time
from contextlib import contextmanager

import pytest
import trio

from coterie import BlockingNode, Config
from coterie.agent import attach
from coterie.agent.access.tokens import generate_token
from tests.agent.clusters import agents_with_options, ready_agents
from tests.agent.dashboard.browser import needs_browser, open_new
from tests.agent.diagnosis.lossy_cluster import kill_with_shards, lossy_cluster
from tests.agent.http.served import served
from tests.node.workers import clean_up
from tests.ports import reserve_port
from tests.waiting import until

pytestmark = needs_browser


@pytest.fixture
def visit(chromium, console_errors):
    tabs = []

    def open_tab(url, **options):
        tabs.append(chromium.open(url, **options))
        tabs[-1].wait_for_text("seen from", ".facts")
        return tabs[-1]

    yield open_tab
    for tab in tabs:
        tab.close()
    assert [error for error in console_errors if "exceptionDetails" in error] == []


@contextmanager
def frozen(agent):
    os.kill(agent.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(agent.pid, signal.SIGCONT)


def send(agent, method, *path, body=None, **query):
    text = None if body is None else json.dumps(body)
    agent.client.request(method, "v1", *path, body=text, query=query)


def set_hidden(tab, *, is_hidden):
    hidden = f"{{value: {json.dumps(is_hidden)}, configurable: true}}"
    tab.value(f"Object.defineProperty(document, 'hidden', {hidden}), null")
    tab.value("document.dispatchEvent(new Event('visibilitychange'))")


def test_every_pane_reloads_after_a_stall(visit):
    with ready_agents(["a", "b"]) as (first, second):
        send(first, "PUT", "registers", "mode", body="old")
        tab = visit(f"{first.http}/#name=mode&type=register")
        tab.wait_for_text('"old"', ".value-pane")
        with frozen(first):
            send(second, "PUT", "registers", "mode", body="new")
            tab.wait_for_text("not responding", ".offline")
            # The stalled request used to set the delay of the next one.
            time.sleep(3)
        tab.wait_for_text('"new"', ".value-pane", seconds=15)


def test_row_marks_the_events_that_a_hidden_tab_has_missed(visit, agents):
    tab = visit(agents[0].http)
    set_hidden(tab, is_hidden=True)
    send(agents[0], "POST", "broadcast", body={"topic": "deploy"})
    tab.wait_for_text("Updating", ".banners")
    set_hidden(tab, is_hidden=False)
    tab.wait_for_text("was hidden or disconnected since", "#events")
    assert tab.text(".banners") == ""


def test_window_of_a_limit_is_exact(visit, agents):
    send(agents[0], "POST", "limits", "api", "k", rate="100", per="150s")
    visit(agents[0].http).wait_for_text("api 100 per 150 s", ".coordination")


def test_candidates_are_counted_and_partial_totals_say_so(visit):
    with ready_agents(["a", "b"]) as (first, second):
        for candidate in "xy":
            send(first, "PUT", "leaders", "mail", candidate, ttl="1h")
        send(second, "POST", "limits", "login", "k", rate="5", per="1h")
        tab = visit(first.http)
        tab.wait_for_text("2 candidates", ".coordination")
        tab.wait_for_text("1 allowed", ".coordination")
        assert "partial" not in tab.text(".coordination")
        with frozen(second):
            tab.wait_for_text("partial: hits at b are missing", ".coordination")
            assert "login 5 per 1 h\nno report" in tab.text(".coordination")


def test_numbers_in_broadcasts_and_presence_keep_their_digits(visit, agents):
    tab = visit(agents[0].http)
    payload = {"id": 2**53 + 1, "ratio": 1.0}
    send(agents[0], "POST", "broadcast", body={"topic": "t", "payload": payload})
    tab.wait_for_text('{"id":9007199254740993,"ratio":1.0}', "#events")
    send(agents[0], "PUT", "presence", "lobby", "ann", body=payload, ttl="1h")
    tab.click(".coordination button", "lobby")
    tab.wait_for_text("9007199254740993", "dialog")


def test_member_that_failed_before_a_restart_has_details(visit):
    with ready_agents(["a", "b", "c"]) as (first, second, third):
        third.kill()
        until(lambda: first.client.get("v1", "members", "c", "why")["cases"])
        first.kill()
        first.start(join=[second.gossip])
        tab = visit(first.http)
        tab.click(".graph .member text", "c")
        until(lambda: "Loading" not in tab.text("dialog"))
        assert "Cannot load" not in tab.text("dialog")


def test_warning_and_maintenance_are_neither_green_nor_an_outage(visit):
    with ready_agents(["a"]) as (agent,):
        service = {"address": "::1", "port": 8081, "check": {"ttl": "1h", "status": "warning"}}
        send(agent, "PUT", "services", "web", "w", body=service)
        tab = visit(agent.http)
        tab.wait_for_text("1 with a warning", ".services")
        assert tab.value("document.querySelector('.services .status').classList[1]") == "suspect"
        send(agent, "PUT", "maintenance", body={"reason": "new kernel"})
        tab.wait_for_text("web is in maintenance", "h1")
        tab.click(".services button", "web")
        tab.wait_for_text("In maintenance: new kernel", "dialog")
        assert "[::1]:8081" in tab.text("dialog")
        assert "_node_maintenance" not in tab.text("dialog")


async def test_each_panel_of_an_unready_agent_says_why(visit):
    async with served(min_members=2) as address:

        def check():
            tab = visit(f"http://{address}")
            tab.wait_for_text("Cannot load", ".services")
            tab.wait_for_text("this member is not ready", ".convergence")
            tab.wait_for_text("Cannot load", ".names")

        await trio.to_thread.run_sync(check)


@pytest.fixture
def embedded(visit, request):
    application = f"test-{os.getpid()}-{request.node.name[-20:]}".replace("_", "-")
    with BlockingNode(Config.local(application, name="web-1")) as node:
        address = f"127.0.0.1:{reserve_port()}"
        attach(node, http=address)
        yield node, visit(f"http://{address}")
    clean_up(application)


def test_observer_is_counted_apart(embedded):
    node, tab = embedded
    with BlockingNode(Config.local(node.config.application, observer=True)):
        tab.wait_for_text("1 observer", ".facts")
        assert "1 alive" in tab.text(".facts")
        assert "the only member" in tab.text("h1")


def test_queue_shows_its_length_and_its_failed_jobs(embedded):
    node, tab = embedded
    node.map("todo").update(dict.fromkeys("abc"))
    node.map("todo.failed")["broken"] = 1
    with node.work("todo", timeout=1, attempts=1000) as jobs:

        def is_shown():
            # A process that stops asking for jobs retires, possibly between two polls of the page.
            jobs.get(30)
            return "3 jobs, 1 worker, 1 failed" in tab.text(".coordination")

        until(is_shown)
    tab.wait_for_text("3 jobs, no worker, 1 failed", ".coordination")
    tab.click(".coordination button", "todo")
    tab.click(".queue button", "1 failed")
    tab.wait_for_text("broken", ".value-pane ul")
    assert "needs `http_tokens`" in tab.text(".value-pane")


def test_recipient_of_a_transfer_stays_chosen(visit):
    with ready_agents(["a", "b", "c", "d"]) as (first, second, *_):
        send(first, "POST", "bounded", "stock", body={"increment": 5})
        tab = visit(f"{first.http}/#name=stock&type=bounded")
        tab.wait_for_text("a\t5", ".shares")
        select = "document.querySelector('.value-pane [name=to]')"
        tab.value(f"{select}.value = 'c', {select}.dispatchEvent(new Event('change'))")
        second.kill()
        tab.wait_for_text("b has failed", "h1")
        tab.click(".value-pane button", "Transfer")
        tab.wait_for_text("c\t1", ".shares")


def test_force_leave_names_the_shards_that_it_gives_up(visit):
    with lossy_cluster("web-1", "web-2", "web-3", has_disks=True) as (survivor, victim, _):
        kill_with_shards(victim)
        tab = visit(survivor.http)
        tab.wait_for_text("web-2 has failed", "h1")
        tab.click(".graph .member text", "web-2")
        tab.click("dialog button", "Force leave")
        tab.click("dialog button", "Yes, force leave")
        tab.wait_for_text("are lost for good", ".question")
        assert "has failed" in tab.text("h1")
        tab.click("dialog button", "Yes, lose shards")
        until(lambda: "has failed" not in tab.text("h1") and not tab.text("dialog"))
        until(lambda: tab.value("document.activeElement !== document.body"))


def test_focus_returns_to_the_panel_if_a_member_leaves_while_its_dialog_is_in_use(visit):
    with ready_agents(["a", "b"]) as (first, second):
        tab = visit(first.http)
        tab.click(".graph .member text", "b")
        tab.click("dialog dt", "address")
        second.terminate()
        until(lambda: not tab.text(".graph .member:not(.me)"))
        tab.click("dialog [aria-label=Close]")
        until(lambda: tab.value("document.activeElement.closest('#members') !== null"))


def test_refusal_of_a_force_leave_is_shown(visit):
    with ready_agents(["a", "b"]) as (first, second):
        tab = visit(first.http)
        second.kill()
        tab.wait_for_text("sees 1 of 2", "h1")
        tab.click(".graph .member text", "b")
        tab.click("dialog button", "Force leave")
        second.start(join=[first.gossip])
        tab.wait_for_text("members are alive", "h1")
        tab.click("dialog button", "Yes, force leave")
        tab.wait_for_text("not a suspected or failed member", "dialog .result")


def test_member_filter_matches_whole_states(visit, agents):
    tab = visit(agents[0].http)
    tab.click("#members input")
    tab.write("a")
    tab.wait_for_text("No member matches", "#members")
    tab.write("live")
    tab.wait_for_text("web-10", ".graph")


def test_long_names_and_the_pager_fit_a_phone(visit):
    with ready_agents(["n" * 60]) as (agent,):
        send(agent, "PUT", "tags", body={"k" * 60: "v" * 60})
        send(agent, "PUT", "maps", "long", body=dict.fromkeys(map(str, range(1500))))
        tab = visit(agent.http, width=360)
        open_new(tab, "long", "map")
        tab.click(".pager [aria-label='Next page']")
        tab.wait_for_text("101–200 of 1,500", ".pager")
        assert tab.value("document.activeElement.ariaLabel") == "Next page"
        # The button is disabled, and a notice takes a line of its own, until the page has loaded.
        until(lambda: tab.value("document.activeElement.ariaDisabled") == "false")
        assert tab.value("document.querySelector('.value-pane .filter').offsetHeight") < 50
        tab.click(".graph .member")
        tab.wait_for_text("tag kkk", "dialog")
        for selector in ("html", "dialog"):
            element = f"document.querySelector('{selector}')"
            assert tab.value(f"{element}.scrollWidth <= {element}.clientWidth")


def test_keep_resolves_concurrent_values(visit):
    with ready_agents(["a", "b"]) as (first, second):
        second.kill()
        first.client.request("PUT", "v1", "mvregisters", "color", body='"red"')
        first.kill()
        second.start(join=[])
        until(second.is_ready)
        second.client.request("PUT", "v1", "mvregisters", "color", body='"blue"')
        first.start(join=[second.gossip])
        tab = visit(f"{second.http}/#name=color&type=mvregister")
        tab.wait_for_text("written concurrently", ".value-pane")
        kept = json.loads(tab.text(".value-pane li pre"))
        tab.click(".value-pane li button", "Keep")
        tab.wait_for_text("Done", ".result")
        assert second.client.get("v1", "mvregisters", "color")["value"] == [kept]


def icon_of(tab, selector):
    return tab.value(f"document.querySelector('{selector} .status').classList[1]")


def worker_of(agent, name="w"):
    """Return a node that joins the cluster of `agent`."""
    secret_file = agent.directory / "secret"
    config = Config(name=name, bind="127.0.0.1:0", join=[agent.gossip], secret_file=secret_file)
    return BlockingNode(config)


def test_failed_jobs_show_their_reasons_and_run_again(visit):
    with ready_agents(["a"]) as (agent,):
        with worker_of(agent) as node:
            node.map("..").update({"one": 1, b"\xff": 2, "three": 3})
            jobs = node.work("..")
            for _ in range(3):
                jobs.get(30).fail(OSError("<img src=x> is down"), final=True)
        tab = visit(agent.http)
        tab.click(".coordination button", "3 failed")
        tab.wait_for_text("OSError: <img src=x> is down", ".failure")
        assert f"1 attempt, the last at w · {time.strftime('%d/%m/%Y')}" in tab.text(".failure")
        tab.click("[aria-label='Run base64:/w== again']")
        tab.click(".value-pane button", "Run all 2 again")
        tab.wait_for_text("3 jobs, no worker, none failed", ".coordination")


def test_queue_without_workers_has_a_warning_after_a_restart(visit):
    with ready_agents(["a"]) as (agent,):
        with worker_of(agent) as node:
            node.map("todo").update(dict.fromkeys("abc"))
            node.work("todo").get(30)
            node.sync(acks="all")
        agent.terminate()
        agent.wait(30)
        agent.start(join=[])
        tab = visit(agent.http)
        tab.wait_for_text("3 jobs, no worker", ".coordination")
        assert icon_of(tab, ".coordination") == "suspect"


async def test_pane_follows_the_scope_of_its_token(chromium, tmp_path):
    secret, token = generate_token("write", name="ops")
    file = tmp_path / "tokens"
    file.write_text(token.line())
    async with served(http_tokens=file) as address:

        def check():
            tab = chromium.open(f"http://{address}/#name=mode&type=register")
            tab.click("#token")
            tab.write(secret)
            tab.press("Enter", 13)
            tab.wait_for_text("Set", ".value-pane form")
            file.write_text(token.line().replace("write", "read"))
            tab.wait_for_text("Read-only", ".value-pane")
            # The pane renders by itself after each of its own requests.
            texts = tab.value("""new Promise((done) => {
                const texts = [], send = window.fetch;
                window.fetch = (url, options) => {
                    if (url.includes("type=register")) {
                        texts.push(document.querySelector(".value-pane").innerText);
                    }
                    if (texts.length === 4) done(texts);
                    return send(url, options);
                };
            })""")
            tab.close()
            assert all("Read-only" in text for text in texts)

        await trio.to_thread.run_sync(check)


def test_command_for_a_second_member_runs_as_shown(visit, tmp_path):
    with agents_with_options(["b"], "--cluster", "my shop") as (agent,):
        tab = visit(agent.http)
        _, *words = shlex.split(tab.text("#members .hint pre"))
        command = [sys.executable, "-P", "-m", "coterie", *words]
        with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.DEVNULL) as second:
            try:
                tab.wait_for_text("Both members are alive", "h1")
            finally:
                second.kill()


def test_totals_are_partial_after_a_member_has_left(visit):
    with ready_agents(["a", "b"]) as (first, second):
        for agent in first, second:
            send(agent, "POST", "limits", "login", "k", rate="5", per="1h")
        tab = visit(first.http)
        tab.wait_for_text("2 allowed", ".coordination")
        second.terminate()
        tab.wait_for_text("1 allowed", ".coordination")
        assert "partial: hits at b are missing" in tab.text(".coordination")
        assert icon_of(tab, ".coordination") != "alive"
        # The graph has no place for this member.
        tab.wait_for_text("1 left", ".facts")
        tab.click("#members input")
        tab.write("left")
        tab.wait_for_text("b\t left", "#members table")


def test_filter_hides_no_gap_and_the_feed_marks_what_it_omits(visit, agents):
    tab = visit(agents[0].http)
    tab.click("#events input")
    tab.write("deploy")
    for _ in range(501):
        send(agents[0], "POST", "broadcast", body={"topic": "noise"})
    tab.wait_for_text("Only the latest 500 events are kept", "#events")
    set_hidden(tab, is_hidden=True)
    tab.wait_for_text("Updating", ".banners")
    set_hidden(tab, is_hidden=False)
    tab.wait_for_text("was hidden or disconnected since", "#events")
    assert "The filter hides 499 events" in tab.text("#events")


def test_abandoned_requests_are_no_refusal_of_a_user(visit):
    with ready_agents(["a"]) as (agent,):
        tab = visit(agent.http)
        host, port = agent.http.removeprefix("http://").split(":")
        with frozen(agent):
            with socket.create_connection((host, int(port))) as connection:
                connection.sendall(b"GET /v1/members HTTP/1.1\r\nHost: localhost\r\n\r\n")
            tab.wait_for_text("not responding", ".offline")
        until(lambda: not tab.text(".offline"))
        assert "any-local-user" not in json.dumps(agent.client.get("v1", "doctor"))


def test_each_limit_has_exactly_one_row(visit):
    with agents_with_options(["a"], "--expected", "a") as (agent,):
        for per in "700ms", "0.7", "1.1h", "66m":
            send(agent, "POST", "limits", "api", "k", rate="100", per=per)
        exact = {"rate": "100", "per": "66m", "exact": "true"}
        hit = agent.client.request("POST", "v1", "limits", "api", "k", query=exact)
        names = ["n" * length + str(number) for length in (60, 300) for number in range(20)]
        for name in names:
            send(agent, "POST", "limits", name, "k", rate="5", per="1h")
        tab = visit(agent.http)
        tab.wait_for_text("api 100 per 0.7 s\n2 allowed", ".coordination")
        text = tab.text(".coordination")
        assert "api 100 per 66 min\n2 allowed" in text
        assert f"api 100 per 66 min, exact\n{int(hit['admitted'])} allowed" in text
        assert (text.count("5 per 1 h\n1 allowed"), text.count("partial")) == (len(names), 0)


def test_member_named_like_a_directory_has_a_dialog(visit):
    with ready_agents(["a"]) as (agent,), worker_of(agent, "..") as _:
        tab = visit(agent.http)
        tab.click(".graph .member text", "..")
        tab.wait_for_text("No suspicions recorded", "dialog")
