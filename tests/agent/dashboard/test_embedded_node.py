"""The dashboard of an embedded node: permitted actions, sample commands and loading."""

from dataclasses import replace
from uuid import uuid4

import pytest

from coterie import BlockingNode, Config
from coterie.agent import attach
from coterie.agent.access.tokens import generate_token
from coterie.agent.diagnosis import shard_checks
from coterie.agent.diagnosis.findings import Finding
from coterie.crdt.core.values import expiry_of
from coterie.node import internal_api
from coterie.node.caches.replicated_cache import ReplicatedCache
from coterie.node.node import Node
from tests.agent.dashboard.browser import needs_browser
from tests.node.workers import clean_up
from tests.ports import reserve_port
from tests.waiting import until

pytestmark = needs_browser

HOLD_RESPONSES = """{
    const send = window.fetch;
    window.held = [];
    window.fetch = async (url, options) => {
        const response = await send(url, options);
        if (url.includes("dashboard/data")) await new Promise((release) => held.push(release));
        return response;
    };
}"""
"""Delays each response to the data browser until the test releases it."""


@pytest.fixture
def node():
    application = f"test-{uuid4().hex[:12]}"
    with BlockingNode(Config.local(application, name="web-1")) as node:
        yield node
    clean_up(application)


@pytest.fixture
def tab(chromium, node):
    tab = chromium.open("about:blank")
    yield tab
    tab.close()


def visit(tab, node, **options):
    address = f"127.0.0.1:{reserve_port()}"
    attach(node, http=address, **options)
    tab.command("Page.navigate", url=f"http://{address}")


def controls(tab, selector):
    found = f"document.querySelectorAll('{selector} :is(button, form, textarea:read-write)')"
    return tab.value(f"[...{found}].map((each) => each.innerText.trim())")


def test_read_only_address_offers_no_editing(tab, node, console_errors):
    node.counter("visits").increment()
    node.flag("beta").enable()
    node.register("title").set("Hello")
    node.mvregister("vote").set(1)
    node.set("admins").add("alice")
    node.map("config")["theme"] = "dark"
    visit(tab, node)
    tab.wait_for_text("read-only", ".facts")
    tab.wait_for_text(f"coterie --application {node.config.application} names", ".value-pane")
    assert controls(tab, "#events") == ["Pause"]
    assert controls(tab, "#data > header") == []
    for name in ("visits", "beta", "title", "vote", "admins", "config"):
        tab.click(".names button", name)
        tab.wait_for_text(name, ".value-pane h3")
        assert controls(tab, ".value-pane") == (['"dark"'] if name == "config" else [])
    tab.click(".entry .value")
    until(lambda: controls(tab, ".value-pane") == ["Close"])
    assert tab.value("document.querySelector('.entry textarea').value") == '"dark"'
    assert console_errors == []


def test_read_only_address_shows_only_the_size_of_the_sessions(tab, node):
    node.map("django sessions")["cookie"] = "data"
    visit(tab, node)
    tab.wait_for_text("1 entry", ".names")
    tab.click(".names button", "django sessions")
    tab.wait_for_text("hides sessions", ".value-pane")
    assert "cookie" not in tab.text("main")


def test_caches_are_shown_as_text_and_without_keys(tab, node, console_errors):
    name = "cachelib <img src=x>"
    ReplicatedCache(node, name).put("cookie", bytes(3000), None)
    visit(tab, node)
    tab.wait_for_text(name, ".caches")
    cells = tab.value("[...document.querySelectorAll('.caches td')].map((td) => td.innerText)")
    assert [cell.partition(" of ")[0] for cell in cells[:3]] == [name, "1", "2.9 KiB"]
    assert "cookie" not in tab.text("main")
    assert console_errors == []


@pytest.mark.parametrize("scope", ["read", "write", "admin"])
def test_page_offers_the_actions_that_the_token_allows(tab, node, scope, tmp_path, monkeypatch):
    (own,) = node.members()
    failed = replace(own, name="web-2", id="2" * 32, state="failed")
    monkeypatch.setattr(Node, "members", lambda _: (own, failed))
    monkeypatch.setattr(Node, "why", lambda *_: [])
    secret, token = generate_token(scope)
    (tmp_path / "tokens").write_text(token.line())
    visit(tab, node, http_tokens=tmp_path / "tokens")
    tab.click("#token")
    tab.write(secret)
    tab.press("Enter", 13)
    tab.click(".graph .member text", "web-2")
    tab.wait_for_text("failed", "dialog")
    assert ("Force leave" in controls(tab, "dialog")) == (scope == "admin")
    assert ("Broadcast" in controls(tab, "#events")) == (scope != "read")
    for command in tab.text(".value-pane pre").split("\n"):
        assert command.startswith(f"coterie --application {node.config.application} ")


def test_diagnostics_suggest_commands_for_the_application(tab, node, monkeypatch):
    finding = Finding("shards", "a problem", "run `coterie shards`, or `coterie keygen`")
    monkeypatch.setattr(shard_checks, "check_hosts", lambda _: [finding])
    visit(tab, node)
    tab.click("button", "Diagnostics")
    command = f"coterie --application {node.config.application} shards"
    tab.wait_for_text(f"run `{command}`, or `coterie keygen`", "dialog")


def test_observer_does_not_count_as_catching_up(tab, node):
    node.counter("visits").increment()
    with BlockingNode(Config.local(node.config.application, observer=True)):
        until(lambda: len(node.members()) == 2)
        visit(tab, node)
        tab.wait_for_text("There are no other members to replicate to", ".convergence")
        tab.wait_for_text("web-1 is the only member", "h1")


def test_slow_response_is_shown_although_the_data_keeps_changing(tab, node):
    node.counter("visits").increment()
    tab.command("Page.addScriptToEvaluateOnNewDocument", source=HOLD_RESPONSES)
    visit(tab, node)
    tab.wait_for_text("Loading…", ".names")
    until(lambda: tab.value("held.length"))
    for name in ("later", "latest"):
        node.counter(name).increment()
        tab.wait_for_text(node.digest()[:12], ".convergence")
    assert tab.value("held.length") == 1
    for name in ("visits", "latest"):
        until(lambda: tab.value("held.length"))
        tab.value("held.shift()()")
        tab.wait_for_text(name, ".names")
    assert "Loading…" not in tab.text(".names")
    tab.click(".names button", "visits")
    tab.wait_for_text("Loading…", ".value-pane")


@pytest.fixture
def editor(tab, node, tmp_path):
    """Return a tab that is logged in with a token that may write."""
    secret, token = generate_token("write")
    (tmp_path / "tokens").write_text(token.line())
    visit(tab, node, http_tokens=tmp_path / "tokens")
    tab.click("#token")
    tab.write(secret)
    tab.press("Enter", 13)
    return tab


def open_name(tab, name):
    tab.click(".names button", name)
    tab.wait_for_text(name, ".value-pane h3")


def submit(tab, field, text):
    tab.click(f".value-pane {field}")
    tab.value("document.activeElement.select()")
    tab.write(text)
    tab.value("document.activeElement.form.requestSubmit()")


def stored_expiry(node, name):
    """Return the expiry time of the only entry of `name`, in seconds."""
    entries = {}
    internal_api.call_on_node(
        node, lambda inner: entries.update(internal_api.peer(inner).store.entries)
    )
    (((*_, payload),),) = (entry for key, entry in entries.items() if name.encode() in key)
    return expiry_of(payload) / 10


def test_edits_keep_the_ttl(editor, node):
    node.map("plans").put("ann", "free", ttl=3600)
    node.register("banner").set("old", ttl=3600)
    node.set("banned").add("bob", ttl=3600)
    node.ormap("nested").register("inner").set("old", ttl=3600)
    for name, field, text in (
        ("plans", ".entry textarea", "[18446744073709551615, 1.0]"),
        ("banner", "textarea", "new"),
        ("banned", "[name=element]", "bob"),
    ):
        before = stored_expiry(node, name)
        open_name(editor, name)
        if name == "plans":
            editor.click(".entry .value")
        submit(editor, field, text)
        editor.wait_for_text("Done", ".result")
        assert stored_expiry(node, name) == pytest.approx(before, abs=10)
    assert repr(node.map("plans")["ann"]) == "[18446744073709551615, 1.0]"
    assert node.register("banner").value == "new"
    open_name(editor, "nested")
    editor.click(".value-pane .values button", "inner")
    submit(editor, "textarea", "new")
    editor.wait_for_text("cannot edit a nested value that has a TTL")
    assert node.ormap("nested").value == {"inner": "old"}


def test_values_that_json_cannot_represent_are_not_editable(editor, node):
    node.register("quota").set([float("nan")])
    values = {"a": {"hash": b"x"}, "b": {b"key": 1}, "c": {"base64": "eA=="}}
    node.map("accounts").update(values)
    open_name(editor, "quota")
    editor.wait_for_text("Not editable", ".value-pane")
    assert "Edit" not in controls(editor, ".value-pane")
    open_name(editor, "accounts")
    for number, is_editable in enumerate((False, False, True), 1):
        entry = f".entry:nth-child({number})"
        editor.click(f"{entry} .value")
        editor.wait_for_text("Close", entry)
        assert ("Put" in controls(editor, entry)) == is_editable
