"""End-to-end tests of the dashboard in a real browser, against real agents."""

import json
from contextlib import contextmanager
from dataclasses import replace

import pytest
import trio

from coterie.agent import local_users
from coterie.agent.client import Client
from coterie.cli.demo.cluster import block
from coterie.node import Config, platform
from coterie.node.node import Node
from tests.agent.clusters import ready_agents
from tests.agent.dashboard.browser import field_value, needs_browser, open_new
from tests.agent.diagnosis.lossy_cluster import kill_with_shards, lossy_cluster, start
from tests.agent.http.served import served
from tests.waiting import until

pytestmark = needs_browser

HOSTILE = """<script>document.title = "x"</script> '"&amp; \u202eleft\u202c\\"""


@pytest.fixture
def tab(chromium, agents, console_errors):
    """Open the first agent's dashboard, and check afterwards that the browser logged no errors."""
    tab = chromium.open(agents[0].http)
    tab.wait_for_text("members are alive", "h1")
    yield tab
    tab.close()
    assert console_errors == []


@contextmanager
def delayed_write(tab):
    """Delay the response to the page's next write until the block ends."""
    tab.value("""{
        const send = window.fetch;
        window.fetch = async (url, options) => {
            if (options.method === "GET") return send(url, options);
            window.fetch = send;
            const response = await send(url, options);
            const text = await response.text();
            response.text = () => new Promise((done) => { window.respond = () => done(text); });
            return response;
        };
    }""")
    yield
    until(lambda: tab.value("'respond' in window"))
    # The page handles the response in microtasks, which run before the timer.
    tab.value("respond(), delete window.respond, new Promise((done) => setTimeout(done))")


def test_slow_write_moves_the_focus_only_if_the_user_has_not(tab):
    open_new(tab, "slow focus", "set")
    for next_field in ("element", "name"):
        tab.click("#data [name=element]")
        tab.write("x")
        with delayed_write(tab):
            tab.click(".value-pane form button")
            if next_field == "name":
                tab.click("#data [name=name]")
        assert tab.value("document.activeElement.name") == next_field
        assert field_value(tab, "#data [name=element]") == ""


@pytest.mark.parametrize("field", ["#data [name=element]", "#events [name=topic]"])
def test_slow_write_keeps_text_that_was_typed_meanwhile(tab, field):
    open_new(tab, "slow text", "set")
    tab.click(field)
    tab.write("first")
    with delayed_write(tab):
        tab.press("Enter", 13)
        tab.value("document.activeElement.select()")
        tab.write("second")
    assert field_value(tab, field) == "second"


def test_slow_write_closes_an_entry_only_if_its_text_is_unchanged(tab, agents):
    agents[0].client.request("PUT", "v1", "maps", "slow entry", "k", body='"first"')
    open_new(tab, "slow entry", "map")
    tab.click(".entry button.value")
    with delayed_write(tab):
        tab.click(".entry button", "Put")
        tab.click(".entry textarea")
        tab.value("document.activeElement.select()")
        tab.write("second")
    assert field_value(tab, ".entry textarea") == "second"
    tab.click(".entry button", "Put")
    tab.wait_for_text("second", ".entry button.value")


def test_slow_delete_does_not_close_another_value(tab, agents):
    agents[0].client.request("PUT", "v1", "sets", "slow delete", body='["x"]')
    open_new(tab, "slow delete", "set")
    with delayed_write(tab):
        tab.click(".value-pane header button", "Delete")
        tab.click("dialog button", "Yes, delete")
        open_new(tab, "another", "set")
    assert "another" in tab.value("location.hash")


def test_dashboard_lists_sharded_maps(tab, agents):
    for name in ("carts", "profiles"):
        agents[1].client.request("PUT", "v1", "sharded", name, "k", body="1")
    tab.wait_for_text("profiles", ".sharded")
    tab.click(".names input")
    tab.write("cart")
    until(lambda: tab.text(".sharded ul").strip() == "carts")


def test_dashboard_shows_members_and_convergence(tab):
    tab.wait_for_text("All 3 members are alive and have all data", "h1")
    tab.wait_for_text("All 3 running members have all data", ".convergence")
    tab.wait_for_text("web-10", ".graph")
    tab.click(".choice button", "Table")
    names = "[...document.querySelectorAll('#members tbody button')].map((each) => each.innerText)"
    assert tab.value(names) == ["web-1", "web-2", "web-10"]
    tab.value("document.querySelector('#members tbody button').focus()")
    tab.press("ArrowDown", 40)
    tab.press("Enter", 13)
    tab.wait_for_text("web-2", "dialog h2")
    tab.wait_for_text("No suspicions recorded", "dialog")
    tab.click("dialog button", "×")
    until(lambda: tab.value("document.activeElement.innerText") == "web-2")


def test_dashboard_reports_lost_data_until_it_is_dismissed(chromium, console_errors):
    with lossy_cluster("web-1", "web(2)", "web-3") as (survivor, victim, _):
        tab = chromium.open(survivor.http)
        tab.wait_for_text("All 3 members are alive and have all data", "h1")
        assert tab.text(".notice") == ""
        kill_with_shards(victim)
        tab.wait_for_text("Data was lost with web(2)", ".notice[role=alert]")
        assert "Restore a backup" in tab.text(".notice")
        assert tab.text(".notice code") == f"coterie --agent {survivor.http} force-leave 'web(2)'"
        start(victim, survivor)
        tab.wait_for_text("All 3 members are alive, but data was lost", "h1")
        survivor.client.request("POST", "v1", "members", victim.name, "force-leave")
        tab.wait_for_text("All 3 members are alive and have all data", "h1")
        assert tab.text(".notice") == ""
        tab.close()
    assert console_errors == []


def has_green_convergence(tab):
    """Return whether a square or a bar of the convergence panel has the light theme's green."""
    return tab.value("""[...document.querySelectorAll(".convergence :is(i, rect)")]
        .map((element) => getComputedStyle(element))
        .some(({ backgroundColor, fill }) => [backgroundColor, fill].includes("rgb(45, 138, 110)"))
    """)


def test_minority_shows_no_green_convergence(chromium, console_errors):
    with ready_agents(["web-1", "web-2", "web-3"]) as (first, *others):
        tab = chromium.open(first.http)
        tab.wait_for_text("All 3 running members have all data", ".convergence")
        assert has_green_convergence(tab)
        block(first, others)
        tab.wait_for_text("web-1 is in a minority: it sees 1 of 3 expected members", "h1")
        assert "cannot compare its data with web-2 and web-3" in tab.text(".convergence")
        assert "quorum: minority" in tab.text(".facts")
        assert not has_green_convergence(tab)
        block(first, [])
        tab.wait_for_text("All 3 running members have all data", ".convergence")
        assert has_green_convergence(tab)
        tab.close()
    assert console_errors == []


async def test_minority_of_members_that_never_joined_is_shown(chromium, console_errors):
    async with served(expected=3) as address:

        def check():
            tab = chromium.open(f"http://{address}")
            tab.wait_for_text("agent is in a minority", "h1")
            assert "cannot compare its data with the others" in tab.text(".convergence")
            assert not has_green_convergence(tab)
            tab.close()

        await trio.to_thread.run_sync(check)
    assert console_errors == []


def test_dashboard_shows_shard_health(chromium, console_errors):
    with lossy_cluster("web-1", "web-2", has_disks=True) as (survivor, victim):
        tab = chromium.open(survivor.http)
        tab.wait_for_text("Both members are alive", "h1")
        assert tab.text(".shards") == ""
        survivor.client.request("PUT", "v1", "sharded", "carts", "k", body="1")
        tab.wait_for_text("All shards are available", ".shards")
        kill_with_shards(victim)
        tab.wait_for_text("shards are unreachable and are waiting for web-2", ".shards")
        tab.close()
    assert console_errors == []


def test_edits_replicate_to_other_agents(tab, agents):
    other = agents[1].client
    open_new(tab, "visits", "counter")
    tab.click(".value-pane [name=amount]")
    # The field already contains "1".
    tab.write("2")
    other.request("POST", "v1", "counters", "visits", body='{"increment": 100}')
    # A live update must not clear the typed input.
    tab.wait_for_text("100", ".value-pane output")
    tab.click(".value-pane button", "Add")
    tab.wait_for_text("Done: add", ".result")
    until(lambda: other.get("v1", "counters", "visits")["value"] in (112, 121))
    tab.click(".value-pane button", "Reset")
    tab.click("dialog button", "Yes")
    until(lambda: other.get("v1", "counters", "visits")["value"] == 0)

    open_new(tab, "online", "set")
    for name in ("alice", "bob"):
        tab.click(".value-pane [name=element]")
        tab.write(name)
        tab.press("Enter", 13)
        tab.wait_for_text(name, ".value-pane ul")
        until(lambda: field_value(tab, ".value-pane [name=element]") == "")
    tab.click(".value-pane li button[aria-label='Remove alice']")
    tab.click("dialog button", "Yes")
    until(lambda: other.get("v1", "sets", "online")["value"] == ["bob"])

    open_new(tab, "config", "map")
    for key, value in (("theme", "dark"), ("most", "9007199254740993"), ("..", "[1, 2]")):
        tab.click(".value-pane [name=key]")
        tab.write(key)
        tab.click(".value-pane form [name=value]")
        tab.write(value)
        tab.click(".value-pane button", "Put")
        tab.wait_for_text(key, ".value-pane ul")
        until(lambda: field_value(tab, ".value-pane [name=key]") == "")
    written = {"theme": "dark", "most": 9007199254740993, "..": [1, 2]}
    until(lambda: other.get("v1", "maps", "config")["value"] == written)
    # JavaScript would round this integer if the page parsed it.
    tab.wait_for_text("9007199254740993", ".value-pane ul")
    tab.click(".entry .value", '"dark"')
    tab.click(".entry textarea")
    for value in ('{"night": ', '{"night": true}'):
        tab.value("document.querySelector('.entry textarea').select()")
        tab.write(value)
        tab.click(".entry button", "Put")
        tab.wait_for_text("invalid JSON" if value[-1] != "}" else "Done", ".value-pane")
    until(lambda: other.get("v1", "maps", "config")["value"]["theme"] == {"night": True})
    tab.click(".value-pane header button", "Delete")
    tab.click("dialog button", "Yes, delete")
    until(lambda: "config" not in other.get("v1", "names")["names"])


def test_remote_writes_appear_without_reload(tab, agents):
    other = agents[2].client
    other.request("PUT", "v1", "maps", "live", body='{"a": 1}')
    tab.click(".names button[data-row]", "live")
    tab.wait_for_text("a", ".value-pane ul")
    other.request("PUT", "v1", "maps", "live", body='{"another": "late"}')
    tab.wait_for_text('"late"', ".value-pane ul")
    other.request("POST", "v1", "broadcast", body='{"topic": "deploy", "payload": "now"}')
    tab.wait_for_text('from web-10: "now"', "#events")


def test_user_data_is_not_interpreted_as_html(tab, agents):
    client, long = agents[0].client, "é" * 2000
    client.request("PUT", "v1", "maps", HOSTILE, long, body='"<img src=x>"')
    client.request("PUT", "v1", "maps", HOSTILE, HOSTILE, body='"<b>"')
    client.request("POST", "v1", "broadcast", body='{"topic": "<i>", "payload": "<img src=y>"}')
    tab.click(".names button[data-row]", "<script>")
    tab.wait_for_text("<img src=x>", ".value-pane ul")
    tab.wait_for_text("<img src=y>", "#events")
    assert tab.value("document.querySelector('.value-pane h3 bdi').textContent") == HOSTILE
    assert tab.value("document.querySelectorAll('script, img, i[src], main b b').length") == 2
    assert tab.value("document.title") == "web-1 · coterie"
    tab.click(".entry button[aria-label^='Delete <script>']")
    tab.click("dialog button", "Yes")
    until(lambda: list(client.get("v1", "maps", HOSTILE)["value"]) == [long])


def test_keyboard_shortcuts_navigate_the_page(tab, agents):
    agents[0].client.request("PUT", "v1", "sets", "keys", body='["x"]')
    tab.press("/", 191)
    tab.write("keys")
    tab.wait_for_text("keys", ".names ul")
    until(lambda: tab.value("document.querySelectorAll('.names button[data-row]').length") == 1)
    tab.press("ArrowDown", 40)
    tab.press("Enter", 13)
    tab.wait_for_text("set", ".value-pane h3")
    tab.value("document.activeElement.blur()")
    tab.press("?", 191)
    tab.wait_for_text("go to the members", "dialog")
    tab.press("Escape", 27)
    until(lambda: not tab.text("dialog"))
    tab.press("m", 77)
    assert tab.value("document.activeElement.ariaLabel") == "Filter members"
    tab.press("Escape", 27)
    tab.press("e", 69)
    assert tab.value("document.activeElement.ariaLabel") == "Filter events"


def test_invisible_characters_are_shown_as_symbols(tab, agents):
    names = ["", " ", "a b", "a  b", "a\tb", "a\nb", "a\u200bb", "\u202eab", "👩‍🚀"]
    agents[0].client.request("PUT", "v1", "sets", "alike", body=json.dumps(names))
    tab.click(".names button[data-row]", "alike")
    tab.wait_for_text("👩‍🚀", ".value-pane ul")
    labels = "[...document.querySelectorAll('.value-pane li > bdi')]"
    symbol = "(part) => part.dataset?.symbol ?? part.textContent"
    shown = f"{labels}.map((label) => [...label.childNodes].map({symbol}).join(''))"
    symbols = ["empty", "␣", "a b", "a␣␣b", "a⇥b", "a↵b", "aU+200Bb", "U+202Eab", "👩‍🚀"]
    assert sorted(tab.value(shown)) == sorted(symbols)
    copied = tab.value(f"{labels}.map((label) => label.textContent)")
    assert sorted(copied) == sorted(names)


def test_existing_name_opens_with_its_actual_type(tab, agents):
    agents[0].client.request("POST", "v1", "bounded", "seats", body='{"increment": 3}')
    open_new(tab, "seats", "set")
    tab.wait_for_text("seats bounded", ".value-pane h3")
    tab.wait_for_text("already exists as a bounded", ".value-pane")
    options = "[...document.querySelectorAll('.value-pane [name=to] option')]"
    assert tab.value(f"{options}.map((each) => each.text)") == ["web-2", "web-10"]


def test_presence_leaders_and_limits_are_shown(tab, agents):
    one, two, three = (agent.client for agent in agents)
    ttl = {"ttl": "1h"}
    for user in ("ann", "bob"):
        two.request("PUT", "v1", "presence", "a/lobby", user, query=ttl)
    two.request("PUT", "v1", "leaders", "nightly-mail", "c", query=ttl)
    for _ in range(7):
        three.request("POST", "v1", "limits", "login", "ann", query={"rate": "5", "per": "1h"})
    tab.wait_for_text("2 entries", ".coordination")
    tab.wait_for_text("nightly-mail is led by web-2", ".coordination")
    tab.wait_for_text("login 5 per 1 h\n5 allowed, 2 rejected", ".coordination")
    tab.click(".coordination button", "a/lobby")
    tab.wait_for_text("ann on web-2", "dialog")
    two.request("DELETE", "v1", "leaders", "nightly-mail", "c")
    for user in ("ann", "bob"):
        two.request("DELETE", "v1", "presence", "a/lobby", user)
    until(lambda: not one.get("v1", "dashboard", "coordination")["presence"])


def test_unhealthy_service_appears_in_headline(tab, agents):
    client = agents[1].client
    service = {"port": 80, "check": {"ttl": "1h"}}
    client.request("PUT", "v1", "services", "billing", "b", body=json.dumps(service))
    tab.wait_for_text("All 3 members are alive, but billing has no healthy instance", "h1")
    client.request("DELETE", "v1", "services", "billing", "b")
    tab.wait_for_text("All 3 members are alive and have all data", "h1")


@pytest.mark.parametrize("width", [400, 1400])
@pytest.mark.parametrize("theme", ["light", "dark"])
def test_placeholders_fit_their_fields(tab, width, theme):
    tab.set_viewport(width, 900, theme)
    clipped = """[...document.querySelectorAll("main input[placeholder]")].filter((field) => {
        const style = getComputedStyle(field);
        const pen = document.createElement("canvas").getContext("2d");
        pen.font = style.font;
        const room = field.clientWidth - 2 * parseFloat(style.paddingLeft);
        return pen.measureText(field.placeholder).width > room;
    }).map((field) => field.placeholder)"""
    assert tab.value(clipped) == []
    assert tab.value("document.documentElement.scrollWidth") <= width


def test_killed_agent_is_shown_as_failed_and_can_be_forced_to_leave(tab, agents):
    service = {"port": 80, "check": {"ttl": "1h", "status": "passing"}}
    agents[2].client.request("PUT", "v1", "services", "orders", "o", body=json.dumps(service))
    tab.wait_for_text("1 of 1 healthy", ".services")
    agents[2].kill()
    tab.wait_for_text("web-10 has failed", "h1")
    tab.wait_for_text("web-10 accused by", ".suspicions")
    tab.wait_for_text("web-10 has failed", "#events")
    tab.wait_for_text("web-10 has failed, and orders has no healthy instance", "h1")
    tab.click(".services button", "orders")
    tab.wait_for_text("web-10 has failed, and runs no checks", "dialog")
    tab.wait_for_text("was last passing", "dialog")
    tab.click("dialog button", "×")
    tab.click(".graph .member text", "web-10")
    tab.click("dialog button", "Force leave")
    tab.click("dialog button", "Yes, force leave")
    tab.wait_for_text("Both members are alive", "h1")


def test_dashboard_reports_lost_connection_and_reconnects(chromium, agents):
    tab = chromium.open(agents[1].http)
    tab.wait_for_text("members are alive", "h1")
    agents[1].kill()
    tab.wait_for_text("web-2 is not responding", "h1")
    agents[1].start(join=[agents[0].gossip])
    tab.wait_for_text("members are alive", "h1")
    tab.close()


async def test_non_json_keys_and_values_are_shown_read_only(chromium, console_errors):
    async with served() as address:
        client = Client(f"http://{address}")
        status = await trio.to_thread.run_sync(client.get, "v1", "status")
        config = Config(name="program", bind="127.0.0.1:0", join=[status["address"]])
        async with Node(config) as node:
            node.ormap("inner").counter(b"\x00").increment(7)
            node.map("outer")[b"\x00"] = float("inf")
            node.set("numbers").add(1)

            def check():
                tab = chromium.open(f"http://{address}")
                tab.click(".names button", "inner")
                tab.click(".value-pane .values button", "base64:AA==")
                tab.wait_for_text("7", ".value-pane output")
                assert "cannot edit values under a binary key" in tab.text(".value-pane")
                assert "Add" not in tab.text(".value-pane")
                for name, shown in ("outer", '{"float":"inf","$coterie":true}'), ("numbers", "1"):
                    tab.click(".names button", name)
                    tab.wait_for_text(shown, ".value-pane ul")
                    assert "Delete" not in tab.text(".value-pane ul")
                    assert "Remove" not in tab.text(".value-pane ul")
                tab.close()

            await trio.to_thread.run_sync(check)
            assert node.ormap("inner").value == {b"\x00": 7}
        client.close()
    assert console_errors == []


async def test_large_cluster_is_shown_as_table(chromium, console_errors, monkeypatch):
    """Use fake members, because 200 real agents would overload the host."""
    real_members = Node.members

    def members(node):
        (own,) = real_members(node)
        fake = [
            replace(own, name=f"w-{number}", id=f"{number:032}", tags={"zone": f"eu-{number % 4}"})
            for number in range(199)
        ]
        fake[7] = replace(fake[7], state="failed")
        return (own, *fake)

    monkeypatch.setattr(Node, "members", members)
    async with served() as address:

        def check():
            tab = chromium.open(f"http://{address}", theme="dark")
            tab.wait_for_text("w-7 has failed", "h1")
            rows = "[...document.querySelectorAll('#members tbody button')].map((e) => e.innerText)"
            names = tab.value(rows)
            assert (len(names), *names[:4]) == (200, "w-7", "agent", "w-0", "w-1")
            tab.press("m", 77)
            tab.write("zone=eu-3 alive")
            # The zone has 49 members, and w-7 has failed.
            until(lambda: len(tab.value(rows)) == 48)
            assert tab.value("getComputedStyle(document.body).backgroundColor") == "rgb(18, 23, 23)"
            tab.close()

        await trio.to_thread.run_sync(check)
    assert console_errors == []


def test_every_data_type_can_be_edited(tab, agents, console_errors):
    client = agents[0].client

    def wait_for_value(expected, *path):
        until(lambda: client.get("v1", *path)["value"] == expected)

    def set_to(text):
        tab.click(".value-pane form [name=value]")
        tab.write(text)
        tab.click(".value-pane form button", "Set")

    open_new(tab, "only up", "gcounter")
    tab.click(".value-pane button", "Add")
    wait_for_value(1, "gcounters", "only up")
    open_new(tab, "stock", "bounded")
    tab.click(".value-pane button", "Add")
    tab.wait_for_text("rights to subtract 1", ".value-pane")
    tab.wait_for_text("web-1\t1", ".shares")
    tab.click(".value-pane button", "Subtract")
    wait_for_value(0, "bounded", "stock")
    tab.wait_for_text("rights to subtract 0", ".value-pane")
    tab.click(".value-pane button", "Subtract")
    tab.wait_for_text("hold less than 1", ".result")
    assert "409" in console_errors.pop()["entry"]["text"]
    open_new(tab, "on", "flag")
    tab.click(".value-pane button", "Turn on")
    wait_for_value(True, "flags", "on")
    open_new(tab, "title", "register")
    set_to("Hello")
    wait_for_value("Hello", "registers", "title")
    open_new(tab, "vote", "mvregister")
    set_to("[1]")
    wait_for_value([[1]], "mvregisters", "vote")

    open_new(tab, "user", "ormap")
    tab.click(".value-pane [name=name]")
    tab.write("roles")
    tab.value("document.querySelector('.value-pane [name=type]').value = 'set'")
    tab.click(".value-pane form button", "Open")
    tab.click(".value-pane [name=element]")
    tab.write("admin")
    tab.press("Enter", 13)
    wait_for_value({"roles": ["admin"]}, "ormaps", "user")
    tab.click(".value-pane li button", "Remove")
    tab.click("dialog button", "Yes")
    tab.wait_for_text('Done: remove "admin"', ".result")
    wait_for_value({}, "ormaps", "user")
    tab.click(".value-pane h3 button", "user")
    tab.wait_for_text("ormap", ".value-pane h3")


async def test_login_names_the_token_file_where_the_kernel_names_no_user(chromium, monkeypatch):
    monkeypatch.setattr(platform, "socket_owner", lambda *_: None)
    async with served() as address:
        host, _, port = address.partition(":")
        path = local_users.token_files((host, int(port)))[0]

        def check():
            tab = chromium.open(f"http://{address}")
            tab.wait_for_text(f"Enter the token in {path}", ".login")
            tab.click("#token")
            tab.write(path.read_text())
            tab.press("Enter", 13)
            tab.wait_for_text("agent is the only member", "h1")
            tab.close()

        await trio.to_thread.run_sync(check)
