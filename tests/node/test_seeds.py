"""Join names: looked up for ever, all addresses of all of them, and no name is fatal."""

from __future__ import annotations

import logging
import os
import socket
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from coterie.gossip import Address
from coterie.gossip import readiness as admission
from coterie.gossip.timing import SECOND
from coterie.node import Config, Node, SyncTimeout
from coterie.node.errors import ConfigError
from coterie.node.network import seeds, udp
from coterie.node.network.addresses import JOIN_MAX
from coterie.node.network.seeds import Seeds
from coterie.node.network.udp import bind, is_local, is_number


class Resolver(trio.abc.HostnameResolver):
    """Answers what the test wrote into `names`; an exception is raised, None is never answered."""

    def __init__(self) -> None:
        self.names: dict[str, Any] = {}
        self.asked: list[str] = []

    async def getaddrinfo(self, host: bytes | None, port: Any, *_: Any, **__: Any) -> list[Any]:
        await trio.lowlevel.checkpoint()
        name = (host or b"").decode()
        self.asked.append(name)
        answer = self.names.get(name, socket.gaierror(socket.EAI_NONAME, f"no {name}"))
        if answer is None:
            await trio.sleep_forever()
        if isinstance(answer, Exception):
            raise answer
        families = {True: socket.AF_INET6, False: socket.AF_INET}
        return [(families[":" in ip], socket.SOCK_DGRAM, 17, "", (ip, port)) for ip in answer]

    async def getnameinfo(self, *_: object) -> tuple[str, str]:
        raise AssertionError("nobody asks for names")


@pytest.fixture
async def resolver() -> Resolver:
    resolver = Resolver()
    trio.socket.set_custom_hostname_resolver(resolver)
    return resolver


def anybody(_: Address) -> bool:
    return True


def at(*hosts: str, port: int = 7847) -> list[Address]:
    return [Address(host, port) for host in hosts]


async def test_every_address_of_every_name_is_found(resolver: Resolver) -> None:
    resolver.names = {"a.test": ["10.0.0.1", "fd00::1", "10.0.0.2"], "b.test": ["10.0.0.2"]}
    places = Seeds(["a.test", "10.0.0.9:1", "b.test", "b.test:2"], anybody)
    found = await places.look_up()
    assert found.gone == []
    assert found.addresses == [
        *at("10.0.0.1", "fd00::1", "10.0.0.2"), *at("10.0.0.9", port=1), *at("10.0.0.2", port=2),
    ]  # fmt: skip
    assert places._failing
    assert not places.unheard


async def test_what_a_name_no_longer_has_is_gone_unless_another_has_it(resolver: Resolver) -> None:
    resolver.names = {"a.test": ["10.0.0.1", "10.0.0.2", "10.0.0.3"], "b.test": ["10.0.0.2"]}
    places = Seeds(["a.test", "b.test", "10.0.0.3"], anybody)
    await places.look_up()
    resolver.names["a.test"] = ["10.0.0.4"]
    found = await places.look_up()
    assert found.addresses == at("10.0.0.4", "10.0.0.2", "10.0.0.3")
    assert found.gone == at("10.0.0.1")


@pytest.mark.parametrize(
    "trouble",
    [
        socket.gaierror(socket.EAI_NONAME, "no such host"),
        socket.gaierror(socket.EAI_AGAIN, "try again"),
        OSError("no network"),
        UnicodeError("a label is too long"),
    ],
    ids=repr,
)
async def test_a_failing_name_is_logged_once_keeps_what_it_had_and_is_not_fatal(
    resolver: Resolver, trouble: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    places = Seeds(["bad.test", "good.test"], anybody)
    resolver.names = {"bad.test": trouble, "good.test": ["10.0.0.1"]}
    for _ in range(5):
        assert (await places.look_up()).addresses == at("10.0.0.1")
    assert places.unheard
    assert [record.levelno for record in caplog.records] == [logging.WARNING]
    assert "bad.test cannot be resolved and is tried again" in caplog.text
    resolver.names["bad.test"] = ["10.0.0.2"]
    assert (await places.look_up()).addresses == at("10.0.0.2", "10.0.0.1")
    assert not places.unheard
    resolver.names["bad.test"] = trouble
    for _ in range(5):
        assert await places.look_up() == (at("10.0.0.2", "10.0.0.1"), [])
    assert len(caplog.records) == 2


async def test_a_resolver_that_does_not_answer_holds_up_nobody(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(seeds, "PATIENCE", 0.05)
    resolver.names = {"mute.test": None, "mute2.test": None, "good.test": ["10.0.0.1"]}
    with trio.fail_after(2):
        found = await Seeds(["mute.test", "mute2.test", "good.test"], anybody).look_up()
    assert found.addresses == at("10.0.0.1")
    assert "no answer within" in caplog.text


async def test_one_name_has_a_bounded_number_of_addresses(resolver: Resolver) -> None:
    resolver.names = {"all.test": [f"10.0.{i >> 8}.{i & 255}" for i in range(1000)]}
    found = await Seeds(["all.test"], anybody).look_up()
    assert len(found.addresses) == seeds.ADDRESSES_MAX


async def test_without_names_nothing_is_looked_up_again() -> None:
    places = Seeds(["10.0.0.1", "[fd00::1]:5"], anybody)
    assert not places._failing
    with trio.fail_after(1):
        await places.look_on(lambda: True, lambda _: None)


async def test_an_answer_after_the_start_is_used_when_it_comes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(seeds, "PATIENCE", 0.05)
    monkeypatch.setattr(seeds, "LOOK_UP_ALONE", 0.05)
    servers = NameServers(monkeypatch)
    places = Seeds(["late.test", "mute.test"], anybody)
    assert (await places.look_up()).addresses == []
    reported: list[seeds.Found] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(places.look_on, lambda: True, reported.append)
        await until(lambda: sorted(servers.asked) == ["late.test", "mute.test"])
        servers.answer("late.test", "10.0.0.1")
        await until(lambda: reported)
        await until(lambda: servers.asked.count("late.test") > 2)
        nursery.cancel_scope.cancel()
    assert reported == [(at("10.0.0.1"), [])], "only a change is reported"
    assert servers.asked.count("mute.test") == 1, "its look-up still runs"
    servers.end()


async def test_silent_name_servers_take_no_thread_from_others(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    servers = NameServers(monkeypatch)
    join = [f"web-{number}.test" for number in range(60)]
    with trio.fail_after(10):
        async with Node(config("lonely", join=join, data_dir=tmp_path)) as node:
            assert trio.to_thread.current_default_thread_limiter().borrowed_tokens == 0
            for _ in range(3):
                node.counter("visits").increment()
                await node.sync(acks=1, timeout=5)
            with pytest.raises(OSError, match=r"^other\.test: no answer within 3 s$"):
                await node.join(["127.0.0.1:9", "other.test"])
            assert at_joins(node) == at("127.0.0.1", port=9), "what has an address is called"
    assert len(servers.asked) == len(set(servers.asked)) <= seeds.THREADS
    servers.end()


class NameServers:
    """Name servers that do not answer until the test does; each question keeps a thread."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.asked: list[str] = []
        self._hosts: dict[str, str] = {}
        self._news = threading.Condition()
        self._over = False
        self._real = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self._getaddrinfo)

    def _getaddrinfo(self, host: Any, port: Any, *more: Any, **named: Any) -> list[Any]:
        if is_number(str(host)) or named.get("flags") or any(more[3:]):
            return self._real(host, port, *more, **named)
        self.asked.append(host)
        with self._news:
            self._news.wait_for(lambda: self._over or host in self._hosts)
        if self._over:
            raise socket.gaierror(socket.EAI_AGAIN, "the test is over")
        return [(socket.AF_INET, socket.SOCK_DGRAM, 17, "", (self._hosts[host], port))]

    def answer(self, host: str, address: str) -> None:
        with self._news:
            self._hosts[host] = address
            self._news.notify_all()

    def end(self) -> None:
        with self._news:
            self._over = True
            self._news.notify_all()


async def test_the_link_local_addresses_of_a_name_are_left_out(
    resolver: Resolver, caplog: pytest.LogCaptureFixture
) -> None:
    resolver.names = {"a.test": ["fe80::1%eth0", "10.0.0.1"], "b.test": ["fe80::2"]}
    assert (await Seeds(["a.test", "b.test"], anybody).look_up()).addresses == at("10.0.0.1")
    assert "b.test cannot be resolved and is tried again: b.test has link-local" in caplog.text


async def test_join_addresses_of_another_family_are_mentioned(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with Node(config("old", join=["[fd00::1]:7847"])) as node:
        assert at_joins(node) == []
    assert "no join address can be called: bind is 127.0.0.1:0, and [fd00::1]:7847" in caplog.text


async def test_a_configured_address_is_announced_with_the_port_of_the_socket() -> None:
    async with Node(config("a", advertise="127.0.0.7")) as node:
        port = node.address.port
        assert node.address == Address("127.0.0.7", port) != Address("127.0.0.7", 0)
    async with Node(config("a", advertise="192.0.2.1:5")) as node:
        assert node.address == Address("192.0.2.1", 5)


def test_local_addresses_and_numbers_are_told_from_others() -> None:
    assert is_local("127.0.0.1")
    assert not is_local("192.0.2.77")
    assert is_number("10.0.0.1")
    assert is_number("fd00::1")
    assert not is_number("a.test")


# In a node.


def config(name: str, **settings: Any) -> Config:
    defaults = {"bind": "127.0.0.1:0", "secret": "between us", "profile": "local"}
    return Config(name=name, **(defaults | settings))


async def until(holds: Callable[[], object], seconds: float = 10.0) -> None:
    with trio.fail_after(seconds):
        while not holds():  # noqa: ASYNC110  # what real sockets bring has no event to wait for
            await trio.sleep(0.005)


@pytest.fixture
def eager(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seeds, "LOOK_UP_ALONE", 0.02)
    monkeypatch.setattr(seeds, "LOOK_UP", 0.02)


@pytest.mark.usefixtures("eager")
async def test_a_name_that_moves_is_followed_for_ever(resolver: Resolver) -> None:
    async with Node(config("there")) as there:
        port = there.address.port
        join = [f"moving.test:{port}"]
        async with Node(config("here", join=join)) as here:
            assert not here.converged(), "there may be a whole cluster behind that name"
            with pytest.raises(SyncTimeout):
                await here.sync(acks="majority", timeout=0.05)
            resolver.names["moving.test"] = ["127.0.0.2", "127.0.0.3"]
            await until(lambda: at_joins(here) == at("127.0.0.2", "127.0.0.3", port=port))
            assert len(here.members()) == 1
            resolver.names["moving.test"] = ["127.0.0.3", "127.0.0.1"]
            await until(lambda: len(here.members()) == 2)
            assert at_joins(here) == at("127.0.0.3", "127.0.0.1", port=port)
            asked = len(resolver.asked)
            await until(lambda: len(resolver.asked) > asked + 3)  # also in company


def at_joins(node: Node) -> list[Address]:
    assert node._peer is not None
    return [*node._peer._reconnect._joins]


async def test_a_node_does_not_call_itself(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = 47847
    hosts = ["127.0.0.1", "127.0.0.5", "192.0.2.77", "fd00::77"]
    resolver.names["all.test"] = hosts
    everywhere = config("everywhere", bind=f"0.0.0.0:{port}", join=[f"all.test:{port}"])
    async with Node(everywhere) as node:
        assert at_joins(node) == at("192.0.2.77", port=port)
    one = config("one", bind=f"127.0.0.1:{port}", join=[f"all.test:{port}", "all.test:1"])
    async with Node(one) as node:
        assert at_joins(node) == [
            *at("127.0.0.5", "192.0.2.77", port=port), *at(*hosts[:3], port=1),
        ]  # fmt: skip


async def test_a_look_up_that_ends_after_the_goodbye_calls_nobody(resolver: Resolver) -> None:
    async with Node(config("gone", join=["a.test"])) as node:
        await node.leave()
        node._call_found(seeds.Found(at("127.0.0.1"), []))
        assert at_joins(node) == []


async def test_a_call_to_another_family_is_explained(caplog: pytest.LogCaptureFixture) -> None:
    async with Node(config("old")) as node:
        await node.join(["[fd00::1]:7847"])
        await node.join(["[fd00::1]:7847", "[fd00::2]:7847"])
        assert node.statistics().undelivered
    for host in ("fd00::1", "fd00::2"):
        assert caplog.text.count(f"[{host}]:7847 cannot be reached from here without IPv6") == 1


async def test_a_file_has_addresses_and_is_read_again(
    resolver: Resolver, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    resolver.names = {"a.test": ["10.0.0.1"]}
    file = tmp_path / "members"
    file.write_bytes(
        "\ufeff# ours\r\na.test\r\n\r\n10.0.0.2:9000  # the other one\r\ngone.test\r\n".encode()
    )
    found = Seeds([f"file://{file}", "dns://a.test:9001"], anybody)
    former = [*at("10.0.0.1"), *at("10.0.0.2", port=9000), *at("10.0.0.1", port=9001)]
    assert (await found.look_up()).addresses == former
    file.write_text("10.0.0.3")
    later = await found.look_up()
    assert later.addresses == [*at("10.0.0.3"), *at("10.0.0.1", port=9001)]
    assert later.gone == former[:2]
    file.write_text("10.0.0.3\n10.0.0.4/24\n")
    assert (await found.look_up()).addresses == later.addresses
    assert "is tried again: line 2 has no address" in caplog.text


async def test_a_node_joins_through_a_file_that_comes_later(tmp_path: Path) -> None:
    file = tmp_path / "members"
    settings = {"bind": "127.0.0.1:0", "profile": "local"}
    late = Config(name="b", join=[f"file://{file}"], **settings)
    async with Node(Config(name="a", **settings)) as a, Node(late) as b:
        file.write_text(str(a.address))
        with trio.fail_after(20):
            async for _ in b.events():
                if len(b.members()) == 2:
                    break


@pytest.mark.parametrize("what", ["nothing", "a folder", "a pipe", "no text", "empty", "itself"])
async def test_a_file_that_cannot_be_used_is_named(
    what: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "members"
    reasons = {
        "nothing": ("No such file", lambda: None),
        "a folder": ("no regular file", file.mkdir),
        "a pipe": ("no regular file", lambda: os.mkfifo(file)),
        "no text": ("not UTF-8", lambda: file.write_bytes(b"10.0.0.1 \xe4")),
        "empty": ("no addresses", lambda: file.write_text("# later\n")),
        "itself": ("line 1 cannot be called", lambda: file.write_text(f"file://{file}")),
    }
    reason, make = reasons[what]
    make()
    assert (await Seeds([f"file://{file}"], anybody).look_up()).addresses == []
    assert reason in caplog.text


async def test_a_name_in_a_file_holds_up_no_other_line(
    resolver: Resolver, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    resolver.names = {"a.test": ["10.0.0.1"], "silent.test": None}
    (tmp_path / "members").write_text("silent.test\na.test\n10.0.0.2\n")
    found = Seeds([f"file://{tmp_path}/members"], anybody)
    assert (await found.look_up()).addresses == at("10.0.0.1", "10.0.0.2")
    del resolver.names["a.test"]
    for _ in range(2):  # it keeps its address, and is named once
        assert (await found.look_up()).addresses == at("10.0.0.1", "10.0.0.2")
    assert (
        caplog.text.count("silent.test in file://") == caplog.text.count("a.test in file://") == 1
    )


async def test_too_many_addresses_in_a_file_are_refused(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "members").write_text("10.0.0.1\n" * (JOIN_MAX + 1))
    assert (await Seeds([f"file://{tmp_path}/members"], anybody).look_up()).addresses == []
    assert "it has more than 1,024 addresses" in caplog.text


async def test_clients_cannot_have_a_file_read(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("a secret")
    with pytest.raises(ConfigError, match="a file is for settings alone"):
        await Seeds([], anybody).resolve([f"file://{tmp_path}/secret"])


async def test_a_member_that_was_alone_says_so_no_longer() -> None:
    settings = {"bind": "127.0.0.1:0", "profile": "local"}
    async with Node(Config(name="a", **settings)) as a:
        with trio.fail_after(20):
            events = a.events()
            while not a.readiness.ready:
                await a._driver.news(0.25)
            assert a.readiness.reason == "no other member answered"
            async with Node(Config(name="b", join=[str(a.address)], **settings)):
                await anext(events)
                assert (a.readiness.ready, a.readiness.reason) == (True, "")


async def test_a_node_whose_announced_address_leads_nowhere_names_it(caplog, monkeypatch):
    """As where a container does not publish the port that it announces."""
    monkeypatch.setattr(admission, "UNANSWERED_AFTER", SECOND // 10)
    with bind(Address("127.0.0.1", 0)) as other:  # nobody answers there
        announced = f"127.0.0.1:{other.getsockname()[1]}"
        async with (
            Node(config("a")) as a,
            Node(config("b", join=[str(a.address)], advertise=announced)) as b,
        ):
            await until(lambda: f"a does not reach this node at {announced}" in caplog.text)
            assert not b.readiness.ready


async def test_a_node_goes_on_while_its_network_card_has_no_address(eager, monkeypatch, tmp_path):
    """As without a cable: it must not end, for a supervisor takes that for a wrong setting."""
    hosts, file = ["127.0.0.1"], tmp_path / "members"
    file.write_text("")
    monkeypatch.setattr(udp, "cards", lambda: ["eth7"])
    monkeypatch.setattr(udp, "of_card", lambda _: hosts)
    own = config("a", bind="eth7:0", join=[f"file://{file}"])
    async with Node(own) as a, Node(config("b")) as b:
        hosts.clear()
        file.write_text(str(b.address))
        await until(lambda: len(a.members()) == 2)
