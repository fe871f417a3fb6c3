"""What the doctor finds at nodes that answer."""

import logging
import math
import re
import socket
import time
from datetime import datetime

import pytest
import trio

from coterie.agent.diagnosis import doctor as checkup
from coterie.agent.diagnosis import findings
from coterie.agent.diagnosis.doctor import examine
from coterie.agent.process.log_format import Past, RecentEvents
from coterie.gossip import Address
from coterie.gossip.effects import QuorumView
from coterie.node import Node
from coterie.node.diagnosis.process_stats import VITALS, vitals
from coterie.node.driver import clock
from coterie.node.log_events import log_event
from coterie.node.system import Machine, place
from tests.node.test_node import config, until

SECOND = 1_000_000_000


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    """A busy machine is no finding here, and neither is the log of other tests."""
    monkeypatch.setattr(checkup, "RECENT", RecentEvents())
    for name in ("LAG_SECONDS", "SYNC_SECONDS"):
        monkeypatch.setattr(checkup, name, math.inf)
    monkeypatch.setattr(checkup, "ANSWER_SECONDS", 0.5)


def answering(node, ahead=0):
    """Have a node tell its vitals, as agents do, with a clock that is so many seconds ahead."""

    def answer(question):
        found = vitals(node._started(), question.payload)
        return found | {"clock": found["clock"] + ahead * SECOND}

    node.answer(VITALS, answer)


async def found(node, check):
    """What the doctor says of one thing."""
    content = await examine(node)
    return [each["what"] for each in content["findings"] if each["check"] == check]


async def test_a_healthy_cluster_has_no_findings(tmp_path):
    async with (
        Node(config("one", data_dir=tmp_path)) as one,
        Node(config("two", join=[str(one.address)])) as two,
    ):
        answering(one)
        answering(two)
        await until(lambda: one.readiness.ready and two.readiness.ready)
        content = await examine(one)
    assert content["findings"] == []
    assert abs(content["measured"]["clock_offsets"]["two"]) < 1
    assert content["measured"]["disk_sync"] > 0


async def test_a_clock_that_differs_is_named():
    async with (
        Node(config("one")) as one,
        Node(config("two", join=[str(one.address)])) as two,
        Node(config("three", join=[str(one.address)])) as three,
    ):
        answering(one)
        answering(two)
        answering(three, ahead=30)
        await until(lambda: len(one.members()) == len(two.members()) == 3)
        assert await found(one, "clock") == ["that of three is 30.0 s ahead of this machine's"]
        answering(two, ahead=30)
        assert await found(one, "clock") == ["this machine's clock is 30.0 s behind the others"]


async def test_a_link_that_is_down_is_named_with_the_address():
    async with (
        Node(config("one", fault_injection=True)) as one,
        Node(config("two", join=[str(one.address)])) as two,
        Node(config("three", join=[str(one.address)])) as three,
    ):
        for node in (one, two, three):
            answering(node)
        await until(lambda: len(one.members()) == len(two.members()) == len(three.members()) == 3)
        one.block([two.address])
        await until(lambda: "two" in one._peer.unreached() and "one" in two._peer.unreached())
        assert await found(one, "address") == [
            "this agent cannot reach two",
            f"two cannot reach this agent at {one.address}",
        ]
        assert await found(three, "address") == ["2 links between others are down"]
        one.block([])  # so that all leave at once


async def test_large_datagrams_that_are_lost_are_noticed():
    class Link(socket.socket):
        """It drops large datagrams without a word."""

        def sendto(self, data, to):
            return len(data) if len(data) > 750 else super().sendto(data, to)

    class Narrow(Machine):
        def listen(self, address):
            sock, reached = super().listen(address)
            link = Link(sock.family, sock.type, fileno=sock.detach())
            link.setblocking(False)
            return link, reached

    place(lambda settings: Narrow() if settings.name == "narrow" else Machine())
    async with (
        Node(config("one")) as one,
        Node(config("narrow", join=[str(one.address)])) as narrow,
    ):
        answering(one)
        answering(narrow)
        await until(lambda: one.readiness.ready and narrow.readiness.ready)
        (what,) = await found(one, "datagrams")
    assert what == "large datagrams are lost between this agent and narrow"


async def test_who_sends_what_cannot_be_read_is_named():
    log = logging.getLogger("coterie")
    log.addHandler(checkup.RECENT)
    try:
        async with Node(config("one", secret="a" * 64)) as one:
            async with Node(config("two", secret="b" * 64, join=[str(one.address)])) as two:
                sentence = f"what {two.address} sends cannot be read here"
                await until(
                    lambda: any(sentence in past.message for past in checkup.RECENT.since(0))
                )
            content = await examine(one)
        said = [each["what"] for each in content["findings"] if each["check"] == "secret.differs"]
        assert any(sentence in each and re.search(r" datagrams?\)$", each) for each in said)
        assert "datagrams" not in {each["check"] for each in content["findings"]}  # not twice
    finally:
        log.removeHandler(checkup.RECENT)


async def test_datagrams_that_do_not_open_are_counted_for_each_source():
    async with Node(config("one")) as one:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stranger:
            stranger.bind(("127.0.0.1", 0))
            source = "{}:{}".format(*stranger.getsockname())
            for _ in range(3):
                stranger.sendto(b"hello", one.address)
            await until(lambda: one.statistics().dropped == {"size": 3})
        content = await examine(one)
    (what,) = [each["what"] for each in content["findings"] if each["check"] == "datagrams"]
    assert re.fullmatch(rf"3 from {source} do not open, the last \d+ s ago", what)
    (told,) = content["measured"]["unopened"]
    assert (told["address"], told["datagrams"]) == (source, 3)
    assert 0 <= time.time() - datetime.fromisoformat(told["last"]).timestamp() < 60


async def test_of_many_sources_some_are_named():
    """Those that are long silent are measured, and no finding."""
    async with Node(config("one")) as one:
        long_ago = clock() - round(checkup.LATELY * SECOND)
        for number in range(12):
            source = Address(f"127.0.1.{number}", 9)
            one._started()._inbox.unopened.count(source, long_ago if number < 2 else clock())
        content = await examine(one)
    said = [each["what"] for each in content["findings"] if each["check"] == "datagrams"]
    assert len(said) == checkup.SOURCES_NAMED + 1
    assert said[-1] == "those of 2 other hosts do not open either"
    assert len(content["measured"]["unopened"]) == 12


async def test_a_slow_disk_without_room_and_few_files(tmp_path, monkeypatch):
    monkeypatch.setattr(checkup, "SYNC_SECONDS", 0)
    monkeypatch.setattr(findings, "FREE_BYTES_MIN", 2**80)
    monkeypatch.setattr(checkup, "FILES_MIN", 2**62)
    async with Node(config("one", data_dir=tmp_path)) as one:
        content = await examine(one)
    told = [each for each in content["findings"] if each["check"] in ("disk", "files")]
    assert [finding["check"] for finding in told] == ["disk", "disk", "files"]
    assert all(finding["remedy"] for finding in told)


async def test_a_majority_that_is_back_is_no_finding(monkeypatch):
    """The state of the quorum view follows five seconds later."""
    async with Node(config("one")) as one:
        for present, sentences in ((3, []), (1, ["this agent sees 1 of 3 expected members"])):
            view = QuorumView("minority", present, 3, ("two", "three")[: 3 - present])
            monkeypatch.setattr(Node, "quorum", property(lambda _, view=view: view))
            assert await found(one, "members") == sentences


async def test_a_trouble_of_the_log_has_its_age():
    record = logging.makeLogRecord({"msg": "%s has no settings", "args": ("a.toml",)})
    vars(record).update(log_event("settings.empty", "path"))
    record.levelno, record.created = logging.WARNING, record.created - 180
    checkup.RECENT.emit(record)
    async with Node(config("one")) as one:
        assert await found(one, "settings.empty") == ["3 min ago: a.toml has no settings"]


async def test_services_that_are_not_well_are_named(monkeypatch):
    async with Node(config("one")) as one:
        await until(lambda: one.readiness.ready)
        two = Node(config("two", join=[str(one.address)]))
        async with two:
            two.services.register("orders", port=80, check={"ttl": "1h", "status": "passing"})
            one.services.register("mail", port=25)
            one.services.register("billing", port=80, check={"ttl": "1h"})
            one.services.report("service:billing", "critical", "the queue is full")
            await until(lambda: one.services.healthy("orders"))
            assert await found(one, "services") == [
                "billing has no healthy instance, of 1 (the queue is full)"
            ]
            one.services.report("service:billing", "Passing", "")
            assert await found(one, "services") == []
            monkeypatch.setattr(two, "leave", trio.lowlevel.checkpoint)  # as if it was killed
        await until(lambda: not one.services.healthy("orders"))
        assert await found(one, "services") == [
            "orders has no healthy instance, of 1 (two has failed, and runs no checks)",
            "two has failed, and nothing runs its checks: of orders",
        ]


async def test_one_wrong_secret_is_one_finding(monkeypatch):
    said = [
        "10.0.0.9:7847 answers, and cannot read what this node sends",
        "what 10.0.0.9:7847 sends cannot be read here",
        "what 10.0.0.9:50000 sends cannot be read here",
    ]
    past = [
        Past(time.time(), logging.WARNING, "secret.differs", text, {"address": place}, "", ())
        for text, place in zip(said, ["10.0.0.9:7847"] * 2 + ["10.0.0.9:50000"], strict=True)
    ]
    monkeypatch.setattr(checkup.RECENT, "since", lambda *_: past)
    async with Node(config("one")) as one:
        (finding,) = await found(one, "secret.differs")
        assert finding.partition(" s ago: ")[2] == said[1]
