"""The dashboard destroys nothing by accident, and shows nothing stale as live."""

import json
import os
import signal

import pytest

from coterie.cli.demo.cluster import block
from tests.agent.clusters import ready_agents
from tests.agent.dashboard.browser import field_value, needs_browser, open_new
from tests.waiting import until

pytestmark = needs_browser


@pytest.fixture(scope="module")
def agent(agent_packages):
    with ready_agents(["only"]) as (agent,):
        yield agent


@pytest.fixture
def tab(chromium, agent, console_errors):
    tab = chromium.open(agent.http)
    tab.wait_for_text("only member", "h1")
    yield tab
    tab.close()
    assert [error for error in console_errors if "exceptionDetails" in error] == []


def put(agent, *path, value, **query):
    agent.client.request("PUT", "v1", *path, body=json.dumps(value), query=query)


def get(agent, *path):
    return agent.client.get("v1", *path)["value"]


def enter(tab, selector, text):
    tab.click(selector)
    tab.value("document.activeElement.select()")
    tab.write(text)


def focus(tab):
    return tab.value("document.activeElement.name || document.activeElement.innerText")


def test_double_clicks_delete_one_entry_after_a_question(tab, agent):
    put(agent, "maps", "rows", value={f"k{n:03}": n for n in range(300)})
    open_new(tab, "rows", "map")
    tab.double_click("[aria-label='Delete k003']")
    tab.wait_for_text('1 entry of the map "rows" on all members: "k003"', "dialog")
    assert len(get(agent, "maps", "rows")) == 300
    tab.double_click("dialog button", "Yes")
    tab.wait_for_text("Done", ".result")
    assert not tab.text("dialog")
    assert len(get(agent, "maps", "rows")) == 299


def test_question_counts_the_entries_that_the_filter_hides(tab, agent):
    put(agent, "maps", "large", value={f"k{n}": n for n in range(5000)})
    open_new(tab, "large", "map")
    enter(tab, ".value-pane [type=search]", "no such key")
    tab.wait_for_text("Nothing matches", ".value-pane")
    tab.double_click(".value-pane header button", "Delete")
    tab.wait_for_text("the map with 5,000 entries", "dialog")
    tab.press("Enter", 13)
    until(lambda: not tab.text("dialog"))
    assert len(get(agent, "maps", "large")) == 5000


def test_success_does_not_stand_beside_a_later_edit(tab):
    open_new(tab, "note", "register")
    enter(tab, ".value-pane textarea", "saved")
    tab.click(".value-pane button", "Set")
    tab.wait_for_text("Done", ".result")
    for text in ("[draft] note", "12e345"):
        enter(tab, ".value-pane textarea", text)
        until(lambda: "Done" not in tab.text(".result"))
        tab.click(".value-pane button", "Set")
        tab.wait_for_text("put it in double quotes", ".result")


def test_edit_at_a_stopped_agent_is_applied_once(tab, agent):
    open_new(tab, "once", "counter")
    os.kill(agent.pid, signal.SIGSTOP)
    try:
        for _ in range(3):
            tab.click(".value-pane button", "Add")
        assert tab.text(".result") == "Pending…"
        tab.wait_for_text("may still take effect", ".result")
        tab.wait_for_text("Out of date", ".value-pane")
    finally:
        os.kill(agent.pid, signal.SIGCONT)
    until(lambda: not tab.text(".offline"))
    tab.click(".value-pane button", "Add")
    tab.wait_for_text("Done", ".result")
    assert get(agent, "counters", "once") == 1


def test_pane_that_was_opened_without_an_agent_recovers(tab, agent):
    put(agent, "registers", "durable", value="still here")
    tab.wait_for_text("durable", ".names")
    agent.kill()
    tab.click(".names button", "durable")
    tab.wait_for_text("Cannot load", ".value-pane")
    agent.start(join=[])
    tab.wait_for_text("still here", ".value-pane")


@pytest.mark.parametrize(
    ("kind", "key"), [("register", ()), ("map", ("k",)), ("set", ("fleeting",))]
)
def test_expiring_value_shows_its_ttl_and_disappears(tab, agent, kind, key):
    open_new(tab, f"ttl {kind}", kind)
    path = "v1", f"{kind}s", f"ttl {kind}", *key
    body = None if kind == "set" else '"fleeting"'
    agent.client.request("PUT", *path, body=body, query={"ttl": "5s"})
    tab.wait_for_text("expires in", ".value-pane")
    assert "fleeting" in tab.text(".value-pane")
    until(lambda: "fleeting" not in tab.text("#data") and f"ttl {kind}" not in tab.text(".names"))


def test_name_with_a_deadline_disappears(tab, agent):
    put(agent, "maps", "deadline", "k", value="fleeting")
    open_new(tab, "deadline", "map")
    agent.client.request("POST", "v1", "names", "deadline", "expire", body='{"ttl": "5s"}')
    tab.wait_for_text("expires in", ".value-pane header")
    until(lambda: "fleeting" not in tab.text("#data") and "deadline" not in tab.text(".names"))


def test_open_entry_follows_changes_and_never_overwrites_them(tab, agent):
    put(agent, "maps", "shared", "k", value=1)
    open_new(tab, "shared", "map")
    tab.click(".entry button.value")
    until(lambda: tab.value("document.querySelector('.entry textarea')?.value") == "1")
    put(agent, "maps", "shared", "k", value=2)
    until(lambda: field_value(tab, ".entry textarea") == "2")
    enter(tab, ".entry textarea", "mine")
    put(agent, "maps", "shared", "k", value=3)
    tab.click(".entry button", "Put")
    tab.wait_for_text("has changed since you opened it", ".result")
    assert (get(agent, "maps", "shared", "k"), field_value(tab, ".entry textarea")) == (3, "mine")


def test_register_that_has_changed_is_replaced_only_by_a_second_attempt(tab, agent):
    put(agent, "registers", "contested", value="first")
    open_new(tab, "contested", "register")
    enter(tab, ".value-pane textarea", "mine")
    put(agent, "registers", "contested", value="theirs")
    tab.wait_for_text("theirs", ".value-pane pre")
    for expected in ("has changed", "Done"):
        tab.click(".value-pane button", "Set")
        tab.wait_for_text(expected, ".result")
    assert get(agent, "registers", "contested") == "mine"


def test_put_asks_before_it_replaces_an_entry(tab, agent):
    put(agent, "maps", "existing", "k", value="old")
    open_new(tab, "existing", "map")
    enter(tab, ".value-pane [name=key]", "k")
    enter(tab, ".value-pane textarea", "new")
    tab.click(".value-pane form button", "Put")
    tab.wait_for_text('with the value "old"', "dialog")
    tab.click("dialog button", "Yes")
    until(lambda: get(agent, "maps", "existing", "k") == "new")


def test_question_names_both_types_of_a_name(chromium):
    with ready_agents(["a", "b"]) as (first, second):
        block(first, [second])
        block(second, [first])
        first.client.request("POST", "v1", "counters", "twice", body='{"increment": 3}')
        put(second, "sets", "twice", value=["x", "y"])
        block(first, [])
        block(second, [])
        tab = chromium.open(first.http)
        tab.wait_for_text("2 entries", ".names")
        tab.click(".names button", "counter")
        tab.click(".value-pane header button", "Delete")
        tab.wait_for_text("the counter with the value 3, and the set with 2 elements", "dialog")
        tab.close()


def test_dialogs_follow_a_service_and_a_member(chromium):
    with ready_agents(["a", "b"]) as (first, second):
        service = {"port": 80, "check": {"ttl": "1h", "status": "passing"}}
        put(second, "services", "orders", "o", value=service)
        tab = chromium.open(first.http, width=390)
        tab.click(".services button", "orders")
        tab.wait_for_text("on b", "dialog")
        put(second, "services", "orders", "o", value=service | {"port": 81})
        tab.wait_for_text(":81", "dialog")
        tab.click("dialog button", "×")
        assert tab.value("document.querySelector('.member').getBoundingClientRect().width") > 36
        tab.click(".graph .member text", "b")
        tab.wait_for_text("No suspicions recorded", "dialog")
        second.kill()
        until(lambda: tab.text("dialog li"))
        tab.double_click("dialog button", "Force leave")
        tab.wait_for_text("can be spent twice", ".question")
        buttons = "[...document.querySelectorAll('dialog button')]"
        assert tab.value(f"{buttons}.every((each) => each.scrollWidth <= each.clientWidth)")
        tab.close()


def test_keyboard_keeps_the_focus_in_the_editor(tab, agent):
    put(agent, "maps", "keyboard", value={"a": 1, "b": 2, "c": 3})
    open_new(tab, "keyboard", "map")
    tab.click(".value-pane [type=search]")
    tab.press("ArrowDown", 40)
    tab.press("ArrowDown", 40)
    assert focus(tab) == "2"
    tab.press("Enter", 13)
    until(lambda: focus(tab) == "value")
    tab.press("Tab", 9)
    tab.press("Enter", 13)
    until(lambda: focus(tab) == "2")
    tab.press("Tab", 9)
    tab.press("Enter", 13)
    until(lambda: focus(tab) == "Cancel")
    tab.press("Tab", 9)
    tab.press("Enter", 13)
    until(lambda: focus(tab) == "3")
    assert get(agent, "maps", "keyboard") == {"a": 1, "c": 3}


def test_phone_shows_the_value_of_a_tapped_name(tab, agent):
    for number in range(30):
        put(agent, "registers", f"a{number:02}", value=number)
    tab.set_viewport(390, 700)
    tab.click(".names button", "a00")
    tab.wait_for_text("a00", ".value-pane h3")
    assert (
        tab.value("document.querySelector('.value-pane pre').getBoundingClientRect().bottom") < 700
    )


def test_sharded_map_is_looked_up_and_never_created_as_an_ordinary_map(tab, agent):
    put(agent, "sharded", "carts", "ann", value=2**60 + 1)
    tab.click(".sharded button", "carts")
    for key, expected in ("ann", str(2**60 + 1)), ("bob", "no entry"):
        enter(tab, ".value-pane [name=key]", key)
        tab.press("Enter", 13)
        tab.wait_for_text(expected, ".value-pane")
    open_new(tab, "something else", "map")
    open_new(tab, "carts", "map")
    assert "sharded map" in tab.text(".value-pane h3")
    assert "Put" not in tab.text(".value-pane")


def test_open_flag_stays_listed_when_it_is_turned_off(tab, agent):
    put(agent, "flags", "a flag", value=True)
    tab.click(".names button", "a flag")
    tab.double_click(".value-pane button", "Turn off")
    tab.wait_for_text("false", ".names [aria-current=true]")
    assert get(agent, "flags", "a flag") is False


def test_emptied_last_page_returns_to_the_previous_page(tab, agent):
    put(agent, "maps", "paged", value={f"k{n:03}": n for n in range(101)})
    open_new(tab, "paged", "map")
    tab.click(".value-pane [aria-label='Next page']")
    tab.wait_for_text("k100", ".value-pane ul")
    agent.client.request("DELETE", "v1", "maps", "paged", "k100")
    tab.wait_for_text("k000", ".value-pane ul")


def test_outdated_question_is_asked_again(tab, agent):
    put(agent, "maps", "growing", value={"a": 1})
    open_new(tab, "growing", "map")
    tab.click(".value-pane header button", "Delete")
    tab.wait_for_text("with 1 entry", "dialog")
    put(agent, "maps", "growing", value={"b": 2, "c": 3})
    tab.click("dialog button", "Yes")
    tab.wait_for_text("with 3 entries", "dialog")
    assert len(get(agent, "maps", "growing")) == 3


def test_retry_of_a_delete_asks_again(tab, agent):
    put(agent, "maps", "retried", value={"a": 1})
    open_new(tab, "retried", "map")
    tab.click("[aria-label='Delete a']")
    tab.wait_for_text("This deletes", "dialog")
    agent.kill()
    tab.click("dialog button", "Yes")
    tab.wait_for_text("may still take effect", ".result")
    agent.start(join=[])
    until(lambda: not tab.text(".offline") and "Out of date" not in tab.text("#data"))
    tab.click("[aria-label='Delete a']")
    tab.wait_for_text("This deletes", "dialog")
    assert get(agent, "maps", "retried") == {"a": 1}


def test_draft_outlasts_the_deletion_of_its_entry(tab, agent):
    put(agent, "maps", "drafts", value={"a": 1, "b": 2})
    open_new(tab, "drafts", "map")
    tab.click(".entry button.value")
    enter(tab, ".entry textarea", "mine")
    agent.client.request("DELETE", "v1", "maps", "drafts", "a")
    tab.wait_for_text("has been deleted", ".value-pane")
    assert field_value(tab, ".entry textarea") == "mine"
