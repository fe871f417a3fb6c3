"""The dashboard destroys nothing by accident, and shows nothing stale as live."""

import json
import os
import signal

import pytest

from coterie.cli.demo.cluster import block
from tests.agent.clusters import ready_agents
from tests.agent.dashboard.browser import field_value, open_new
from tests.typed_values import EXAMPLES, REFUSED
from tests.waiting import until


@pytest.fixture(scope="module")
def agent(any_browser):
    with ready_agents(["only"]) as (agent,):
        yield agent


@pytest.fixture
def tab(any_browser, agent):
    any_browser.console_errors.clear()
    tab = any_browser.open(agent.http)
    tab.wait_for_text("only member", "h1")
    yield tab
    tab.close()
    assert [error for error in any_browser.console_errors if "exceptionDetails" in error] == []


def put(agent, *path, value, **query):
    agent.client.request("PUT", "v1", *path, body=json.dumps(value), query=query)


def get(agent, *path):
    return agent.client.get("v1", *path)["value"]


def enter(tab, selector, text):
    tab.click(selector)
    tab.value("document.activeElement.select()")
    tab.write(text)


def conflicting_values(tab):
    return tab.value("[...document.querySelectorAll('.conflict pre')].map((e) => e.innerText)")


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
    for text in ("[draft] note", "{a: 1}"):
        enter(tab, ".value-pane textarea", text)
        until(lambda: "Done" not in tab.text(".result"))
        tab.click(".value-pane button", "Set")
        tab.wait_for_text("put it in double quotes", ".result")


def add_with_unknown_outcome(tab, agent):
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


def test_only_retry_repeats_an_edit_and_every_other_press_is_new(tab, agent):
    open_new(tab, "once", "counter")
    add_with_unknown_outcome(tab, agent)
    tab.click(".value-pane button", "Add")
    tab.wait_for_text('Done: add 1 to "once"', ".result")
    tab.click(".unknown button", "Retry")
    tab.wait_for_text('Done: add 1 to "once"', ".outcome")
    assert (get(agent, "counters", "once"), tab.text(".unknown")) == (2, "")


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


def test_open_entry_reports_changes_and_never_overwrites_them(tab, agent):
    put(agent, "maps", "shared", "k", value=1)
    open_new(tab, "shared", "map")
    tab.click(".entry button.value")
    until(lambda: tab.value("document.querySelector('.entry textarea')?.value") == "1")
    put(agent, "maps", "shared", "k", value=3)
    tab.wait_for_text("The entry has changed to 3", ".entry")
    assert field_value(tab, ".entry textarea") == "1"
    enter(tab, ".entry textarea", "mine")
    tab.click(".entry button", "Put")
    tab.wait_for_text("the value was:", ".conflict")
    assert conflicting_values(tab) == ["3", "mine"]
    assert (get(agent, "maps", "shared", "k"), field_value(tab, ".entry textarea")) == (3, "mine")
    tab.click(".conflict button", "Discard")
    tab.wait_for_text("3", ".entry button.value")


@pytest.mark.parametrize("kind", ["register", "mvregister"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_changed_value_is_overwritten_only_by_replace(tab, agent, kind, is_nested):
    name = f"contested {kind} {is_nested}"

    def write(value):
        if is_nested:
            body = json.dumps({"path": ["inner"], kind: value})
            agent.client.request("POST", "v1", "ormaps", name, body=body)
        else:
            put(agent, f"{kind}s", name, value=value)

    def stored():
        return json.dumps(
            get(agent, *(("ormaps", name, "inner") if is_nested else (f"{kind}s", name)))
        )

    start = "x" * 100
    write(f"{start} first")
    open_new(tab, name, "ormap" if is_nested else kind)
    if is_nested:
        tab.click(".value-pane .values button", "inner")
    tab.wait_for_text("first", ".value-pane pre")
    enter(tab, ".value-pane textarea", "mine")
    write(f"{start} theirs")
    tab.wait_for_text("theirs", ".value-pane pre")
    for _ in range(3):
        tab.click(".value-pane button", "Set")
        until(lambda: tab.text(".conflict") and not tab.text(".result"))
        assert conflicting_values(tab) == [f'"{start} theirs"', "mine"]
    write("a third")
    tab.click(".conflict button", "Replace")
    tab.wait_for_text("a third", ".conflict")
    assert "mine" not in stored()
    tab.click(".conflict button", "Replace")
    tab.wait_for_text("Done", ".result")
    assert ("mine" in stored(), tab.text(".conflict")) == (True, "")


def test_enter_submits_a_value_of_one_line(tab, agent):
    open_new(tab, "theme", "register")
    tab.wait_for_text("is not set", ".value-pane")
    enter(tab, ".value-pane textarea", "dark")
    tab.press("Enter", 13)
    tab.wait_for_text('Done: set "theme"', ".result")
    assert get(agent, "registers", "theme") == "dark"


def test_edit_starts_from_the_shown_value(tab, agent):
    put(agent, "registers", "edited", value=12)
    open_new(tab, "edited", "register")
    tab.click(".value-pane button", "Edit")
    until(lambda: focus(tab) == "value")
    tab.write("3")
    tab.press("Enter", 13)
    tab.wait_for_text("Done", ".result")
    assert get(agent, "registers", "edited") == 123


def test_register_with_bytes_has_no_form(tab, agent):
    put(agent, "registers", "binary", value={"base64": "eA==", "$coterie": True})
    open_new(tab, "binary", "register")
    tab.wait_for_text("Not editable", ".value-pane")
    assert not tab.value("document.querySelector('.value-pane form')?.tagName")


def test_held_enter_acts_once(tab, agent):
    open_new(tab, "held", "counter")
    tab.click(".value-pane [name=amount]")
    tab.press("Enter", 13, repeats=100)
    tab.wait_for_text("Done", ".result")
    assert get(agent, "counters", "held") == 1


def test_typed_text_outlasts_an_expiry_and_going_back(tab, agent):
    agent.client.request("PUT", "v1", "registers", "brief", body='"old"', query={"ttl": "1h"})
    open_new(tab, "before", "counter")
    open_new(tab, "brief", "register")
    tab.wait_for_text("old", ".value-pane pre")
    enter(tab, ".value-pane textarea", "typed")
    agent.client.request("PUT", "v1", "registers", "brief", body='"old"', query={"ttl": "0.1s"})
    tab.wait_for_text("is not set", ".value-pane")
    tab.value("history.back()")
    tab.wait_for_text("before", ".value-pane h3")
    tab.value("history.forward()")
    tab.wait_for_text("brief", ".value-pane h3")
    assert field_value(tab, ".value-pane textarea") == "typed"
    tab.click(".value-pane button", "Set")
    tab.wait_for_text("has expired or was deleted", ".conflict")


def test_deletion_says_so_and_keeps_the_scroll_position(tab, agent):
    put(agent, "registers", "doomed", value=1)
    tab.set_viewport(1200, 500)
    open_new(tab, "doomed", "register")
    tab.click(".value-pane header button", "Delete")
    tab.click("dialog button", "Yes")
    tab.wait_for_text('Deleted "doomed"', "#data")
    assert tab.value("scrollY") > 200


def test_put_asks_before_it_replaces_an_entry(tab, agent):
    put(agent, "maps", "existing", "k", value="old")
    open_new(tab, "existing", "map")
    enter(tab, ".value-pane [name=key]", "k")
    enter(tab, ".value-pane textarea", "new")
    tab.click(".value-pane form button", "Put")
    tab.wait_for_text('"old"', ".conflict")
    assert get(agent, "maps", "existing", "k") == "old"
    tab.click(".conflict button", "Replace")
    until(lambda: get(agent, "maps", "existing", "k") == "new")


def test_question_names_both_types_of_a_name(any_browser):
    with ready_agents(["a", "b"]) as (first, second):
        block(first, [second])
        block(second, [first])
        first.client.request("POST", "v1", "counters", "twice", body='{"increment": 3}')
        put(second, "sets", "twice", value=["x", "y"])
        block(first, [])
        block(second, [])
        tab = any_browser.open(first.http)
        tab.wait_for_text("2 entries", ".names")
        tab.click(".names button", "counter")
        tab.click(".value-pane header button", "Delete")
        tab.wait_for_text("the counter with the value 3, and the set with 2 elements", "dialog")
        tab.close()


def test_dialogs_follow_a_service_and_a_member(any_browser):
    with ready_agents(["a", "b"]) as (first, second):
        service = {"port": 80, "check": {"ttl": "1h", "status": "passing"}}
        put(second, "services", "orders", "o", value=service)
        tab = any_browser.open(first.http, width=390)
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


def test_new_press_after_an_unknown_delete_asks_again(tab, agent):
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


def lose_next_write(tab, *, is_sent):
    """Make the page's next write fail without a response, before or after it is sent."""
    tab.value(f"""{{
        const send = window.fetch;
        window.fetch = async (url, options) => {{
            if (options.method === "GET") return send(url, options);
            window.fetch = send;
            if ({json.dumps(is_sent)}) await send(url, options);
            throw new TypeError("lost");
        }};
    }}""")


def test_every_answer_to_a_deletion_names_a_version(tab, agent):
    put(agent, "registers", "restless", value="v1")
    open_new(tab, "restless", "register")
    tab.click(".value-pane header button", "Delete")
    for seen, newer in (("v1", "v2"), ("v2", "v3")):
        tab.wait_for_text(seen, ".question")
        put(agent, "registers", "restless", value=newer)
        tab.click("dialog button", "Yes")
    tab.wait_for_text("v3", ".question")
    put(agent, "registers", "restless", value="v4")
    tab.click("dialog button", "even if it changes again")
    tab.wait_for_text('Deleted "restless"', "#data")


def test_retry_of_an_earlier_edit_leaves_the_status_of_the_latest(tab):
    open_new(tab, "two unknown", "counter")
    for amount in ("1", "50"):
        enter(tab, ".value-pane [name=amount]", amount)
        lose_next_write(tab, is_sent=False)
        tab.press("Enter", 13)
        tab.wait_for_text(f"unknown: add {amount} to", ".banners")
    tab.click(".unknown button", "Retry")
    tab.wait_for_text("Done: add 1 to", ".outcome")
    assert "may still take effect" in tab.text(".result")


def test_retry_that_meets_another_value_shows_the_conflict(tab, agent):
    put(agent, "registers", "overtaken", value="old")
    open_new(tab, "overtaken", "register")
    enter(tab, ".value-pane textarea", "mine")
    lose_next_write(tab, is_sent=False)
    tab.press("Enter", 13)
    tab.wait_for_text("may still take effect", ".result")
    put(agent, "registers", "overtaken", value="theirs")
    tab.click(".unknown button", "Retry")
    until(lambda: conflicting_values(tab) == ['"theirs"', "mine"])
    assert "may still take effect" not in tab.text(".result")


def test_edit_asks_before_it_replaces_typed_text(tab, agent):
    put(agent, "registers", "typed over", value="stored")
    open_new(tab, "typed over", "register")
    enter(tab, ".value-pane textarea", "typed")
    tab.click(".value-pane button", "Edit")
    tab.click("dialog button", "Cancel")
    until(lambda: not tab.text("dialog"))
    assert field_value(tab, ".value-pane textarea") == "typed"


def test_held_shortcut_acts_once(tab):
    tab.press("m", 77, repeats=5)
    assert tab.value("[document.activeElement.type, document.activeElement.value]") == [
        "search",
        "",
    ]


@pytest.mark.parametrize("kind", ["register", "mvregister"])
def test_field_keeps_the_version_from_before_the_first_key(tab, agent, kind):
    put(agent, f"{kind}s", f"opened {kind}", value="old")
    open_new(tab, f"opened {kind}", kind)
    tab.wait_for_text("old", ".value-pane pre")
    tab.click(".value-pane textarea")
    put(agent, f"{kind}s", f"opened {kind}", value="theirs")
    tab.wait_for_text("theirs", ".value-pane pre")
    tab.write("old, edited")
    tab.press("Enter", 13)
    until(lambda: conflicting_values(tab) == ['"theirs"', "old, edited"])
    tab.click(".conflict button", "Discard")
    for text in "first", "second":
        enter(tab, ".value-pane textarea", text)
        tab.press("Enter", 13)
        tab.wait_for_text(text, ".value-pane li pre")


def test_typed_text_becomes_a_value_as_in_the_cli(tab, agent):
    texts = [text for text, _ in EXAMPLES] + REFUSED
    results = tab.value(f"""import("{agent.http}/dashboard/formats.js").then(({{ asJson }}) =>
        {json.dumps(texts)}.map((text) => {{
            try {{ return asJson(text); }} catch {{ return ""; }}
        }})
    )""")
    values = [repr(json.loads(each)) if each else None for each in results]
    assert values == [repr(value) for _, value in EXAMPLES] + [None] * len(REFUSED)
    open_new(tab, "release", "register")
    enter(tab, ".value-pane textarea", "3.10")
    tab.press("Enter", 13)
    tab.wait_for_text("Done", ".result")
    assert get(agent, "registers", "release") == "3.10"


@pytest.mark.parametrize("size", [1, 1000])
@pytest.mark.parametrize("kind", ["map", "ormap"])
def test_deletion_asks_again_if_an_entry_has_changed(tab, agent, kind, size):
    name = f"same size {kind} {size}"

    def write(entries):
        if kind == "map":
            put(agent, "maps", name, value=entries)
        else:
            changes = [{"path": [key], "register": value} for key, value in entries.items()]
            agent.client.request("POST", "v1", "ormaps", name, body=json.dumps(changes))

    write({str(number): 1 for number in range(size)})
    open_new(tab, name, kind)
    tab.click(".value-pane header button", "Delete")
    tab.wait_for_text("This deletes", ".question")
    write({"0": 2})
    tab.click("dialog button", "Yes")
    tab.wait_for_text("The value has changed", ".question")
    put(agent, "registers", "another name", value=size)
    tab.click("dialog button", "Yes")
    tab.wait_for_text(f'Deleted "{name}"', "#data")


def test_retry_of_a_deletion_asks_again_if_a_key_was_replaced(tab, agent):
    put(agent, "maps", "replaced", value={"old": 1})
    open_new(tab, "replaced", "map")
    tab.click(".value-pane header button", "Delete")
    lose_next_write(tab, is_sent=False)
    tab.click("dialog button", "Yes")
    tab.wait_for_text("may still take effect", ".result")
    agent.client.request("DELETE", "v1", "maps", "replaced", "old")
    put(agent, "maps", "replaced", value={"new": 1})
    tab.click(".result button", "Retry")
    tab.wait_for_text("The value has changed", ".question")
    assert get(agent, "maps", "replaced") == {"new": 1}


def test_deletion_of_an_entry_asks_again(tab, agent):
    put(agent, "maps", "moving", "k", value="first")
    open_new(tab, "moving", "map")
    tab.click("[aria-label='Delete k']")
    tab.wait_for_text("first", ".question")
    put(agent, "maps", "moving", "k", value="second")
    tab.click("dialog button", "Yes")
    tab.wait_for_text("second", ".question")


def test_page_warns_before_a_reload_would_lose_an_unknown_outcome(tab):
    warns = "!dispatchEvent(new Event('beforeunload', { cancelable: true }))"
    open_new(tab, "reloaded", "counter")
    assert not tab.value(warns)
    lose_next_write(tab, is_sent=True)
    tab.click(".value-pane button", "Add")
    tab.wait_for_text("The outcome is unknown", ".banners")
    assert tab.value(warns)
    tab.click(".unknown button", "Retry")
    tab.wait_for_text("Done", ".outcome")
    assert not tab.value(warns)
    until(lambda: focus(tab) == "Dismiss")


def test_close_asks_before_it_discards_typed_text(tab, agent):
    put(agent, "maps", "closing", "k", value=1)
    open_new(tab, "closing", "map")
    tab.click(".entry button.value")
    enter(tab, ".entry textarea", "typed")
    tab.click(".entry button", "Close")
    tab.click("dialog button", "Cancel")
    until(lambda: not tab.text("dialog"))
    assert field_value(tab, ".entry textarea") == "typed"


def test_double_click_adds_once(tab, agent):
    open_new(tab, "doubled", "counter")
    tab.double_click(".value-pane button", "Add")
    tab.wait_for_text("Done", ".result")
    assert get(agent, "counters", "doubled") == 1


def test_phone_shows_the_error_of_a_put_into_a_long_map(tab, agent):
    put(agent, "maps", "long", value=dict.fromkeys(map(str, range(100))))
    tab.set_viewport(390, 600)
    open_new(tab, "long", "map")
    enter(tab, ".value-pane [name=key]", "k")
    enter(tab, ".value-pane textarea", "[oops")
    tab.press("Enter", 13)
    tab.wait_for_text("invalid JSON", ".result")
    assert tab.value("document.querySelector('.result').getBoundingClientRect().bottom") < 601


def test_unknown_type_in_the_url_opens_nothing(tab):
    open_new(tab, "x", "counter")
    tab.value("location.hash = 'name=x&type=nope'")
    tab.wait_for_text("Select a name", ".value-pane")


def test_sharded_lookup_finds_any_key_and_names_it(tab, agent):
    keys = ["..", ".", "a\nb", ""]
    for number, key in enumerate(keys):
        query = {"name": "odd keys", "key": key}
        agent.client.request("PUT", "v1", "sharded", body=f'"value {number}"', query=query)
    tab.click(".sharded button", "odd keys")
    for number, key in enumerate(keys):
        tab.value(f"document.querySelector('.value-pane [name=key]').value = {json.dumps(key)}")
        tab.value("document.querySelector('.value-pane form').requestSubmit()")
        tab.wait_for_text(f"value {number}", ".value-pane pre")
        assert f"The key {key}".split() == tab.text(".value-pane p").split()[:-3]


def test_ordinary_map_is_not_taken_for_failed_jobs(tab, agent):
    put(agent, "maps", "payments.failed", "k", value="only copy")
    open_new(tab, "payments.failed", "map")
    tab.wait_for_text("only copy", ".value-pane")
    assert "again" not in tab.text(".value-pane")
