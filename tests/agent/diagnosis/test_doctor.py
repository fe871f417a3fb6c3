"""Tests for the checks that `coterie doctor` runs inside a live node."""

import logging
import math
import re
import socket
import time
from datetime import datetime
from unittest.mock import Mock

import pytest
import trio

from coterie.agent.diagnosis import doctor, findings
from coterie.agent.diagnosis.doctor import examine
from coterie.agent.http.metrics import metrics, text_format
from coterie.agent.process.log_format import LoggedEvent, RecentEvents
from coterie.bench.past_starts import add_past_starts
from coterie.gossip import Address
from coterie.gossip.effects import OperatorWarning, QuorumView
from coterie.gossip.expiry.saved_deadlines import SavedDeadlines
from coterie.gossip.roster import AbsentDirectory, Roster
from coterie.gossip.wire.envelope import MAX_DATAGRAM
from coterie.gossip.wire.messages import LagReport
from coterie.node import Node
from coterie.node.configuration.key_derivation import new_secret
from coterie.node.diagnosis.process_stats import PROCESS_STATS_TOPIC, collect_process_stats
from coterie.node.diagnosis.warning_messages import format_warning
from coterie.node.logs.events import log_event
from coterie.node.peer_clock import clock
from coterie.node.system import System, install_system_factory
from tests.node.trio_nodes import config
from tests.waiting import eventually

SECOND = 1_000_000_000

MINORITY = (
    "this agent sees {} of {} expected members, so it is in a minority and may be cut off by a"
    " network partition"
)


@pytest.fixture(autouse=True)
def relaxed_thresholds(monkeypatch):
    """Prevent findings that are caused by a busy host or by the log output of other tests."""
    monkeypatch.setattr(doctor, "RECENT_EVENTS", RecentEvents())
    for name in ("MAX_LOOP_LAG_SECONDS", "MAX_FSYNC_SECONDS", "MEMORY_USAGE_THRESHOLD"):
        monkeypatch.setattr(doctor, name, math.inf)
    monkeypatch.setattr(doctor, "QUERY_TIMEOUT_SECONDS", 0.5)


def serve_stats(node, ahead=0):
    """Make `node` respond to stats queries like an agent, with its clock `ahead` seconds fast."""

    def answer(question):
        stats = collect_process_stats(node._runtime.started_peer())
        return stats | {"clock": doctor.time.time_ns() + ahead * SECOND}

    node.answer(PROCESS_STATS_TOPIC, answer)


async def findings_of(node, check):
    """Run the doctor on `node` and return the messages of the findings for `check`."""
    content = await examine(node)
    return [each["what"] for each in content["findings"] if each["check"] == check]


async def test_healthy_cluster_has_no_findings(tmp_path):
    async with (
        Node(config("one", data_dir=tmp_path)) as one,
        Node(config("two", join=[str(one.address)])) as two,
    ):
        serve_stats(one)
        serve_stats(two)
        await eventually(lambda: one.readiness.ready and two.readiness.ready)
        content = await examine(one)
    assert content["findings"] == []
    assert abs(content["measured"]["clock_offsets"]["two"]) < 1
    assert content["measured"]["disk_sync"] > 0


async def test_history_beyond_the_tested_size_is_a_note():
    async with Node(config("one")) as one:
        serve_stats(one)
        one.counter("visits").increment()
        store = one._runtime.started_peer().store
        add_past_starts(store, 29_999)
        content = await examine(one)
        assert (content["measured"]["past_starts"], content["notes"]) == (30_000, [])
        add_past_starts(store, 1)
        assert (await examine(one))["notes"] == []
        # The tested size is smaller if the cluster has a bounded counter.
        one.bounded("seats").increment()
        content = await examine(one)
    assert content["findings"] == []
    (note,) = content["notes"]
    assert note["check"] == "history"
    assert "30,001 process starts, more than the tested 30,000" in note["what"]
    assert re.search("an agent or `HostAgent`.*Renewing an aged cluster", note["remedy"])


DEFAULT_MEMORY_THRESHOLD = doctor.MEMORY_USAGE_THRESHOLD
"""A fixture disables the check, because the host of the tests may be short of memory."""


async def test_container_near_its_memory_limit_is_reported(monkeypatch):
    monkeypatch.setattr(doctor, "MEMORY_USAGE_THRESHOLD", DEFAULT_MEMORY_THRESHOLD)
    memory = [55 * 2**20, 100 * 2**20]
    monkeypatch.setattr("coterie.node.diagnosis.process_stats.container_memory", lambda: memory)
    async with Node(config("one")) as one:
        assert await findings_of(one, "memory") == []
        # A restart would need 95 MiB.
        memory[0] = 60 * 2**20
        assert await findings_of(one, "memory") == [
            "the container of one uses 60% of its memory limit of 100 MiB"
        ]


async def test_clock_skew_is_attributed_to_the_minority(monkeypatch):
    # Stop the clock that the check reads, so that a delayed response does not change the offset.
    now = time.time_ns()
    monkeypatch.setattr(doctor, "time", Mock(wraps=time, time_ns=lambda: now))
    async with (
        Node(config("one")) as one,
        Node(config("two", join=[str(one.address)])) as two,
        Node(config("three", join=[str(one.address)])) as three,
    ):
        serve_stats(one)
        serve_stats(two)
        serve_stats(three, ahead=30)
        await eventually(lambda: len(one.members()) == len(two.members()) == 3)
        assert await findings_of(one, "clock") == [
            "the clock of three is 30.0 s ahead of this host's"
        ]
        serve_stats(two, ahead=30)
        assert await findings_of(one, "clock") == ["this host's clock is 30.0 s behind the others"]


async def test_lag_of_another_member_is_reported_and_exported():
    async with Node(config("one")) as one, Node(config("two", join=[str(one.address)])):
        await eventually(lambda: len(one.members()) == 2)
        peer = one._runtime.started_peer()
        sender = peer.components.membership.get("two")
        # A time in the future keeps the report from expiring on a busy host.
        peer.components.replication.lag.on_report(
            LagReport(29_000, 7), sender, clock() + 600 * SECOND
        )
        assert await findings_of(one, "data.behind") == [
            "two is 29 s behind, and is missing 7 updates"
        ]
        text = text_format(metrics(one, {}, {}, None)).decode()
    assert 'coterie_replication_lag_seconds{member="one"} 0' in text
    assert 'coterie_replication_lag_seconds{member="two"} 29' in text
    assert 'coterie_missing_updates{member="two"} 7' in text


async def test_broken_link_is_reported_with_the_address():
    async with (
        Node(config("one", fault_injection=True)) as one,
        Node(config("two", join=[str(one.address)])) as two,
        Node(config("three", join=[str(one.address)])) as three,
    ):
        for node in (one, two, three):
            serve_stats(node)
        await eventually(
            lambda: len(one.members()) == len(two.members()) == len(three.members()) == 3
        )
        one.block([two.address])
        await eventually(
            lambda: (
                "two" in one._runtime.peer.failed_probes()
                and "one" in two._runtime.peer.failed_probes()
            )
        )
        assert await findings_of(one, "address") == [
            "this agent cannot reach two",
            f"two cannot reach this agent at {one.address}",
        ]
        assert await findings_of(three, "address") == ["2 links between other members are down"]
        # Heal the partition so that the nodes can leave quickly.
        one.block([])


@pytest.mark.parametrize("limit", [750, MAX_DATAGRAM - 1])
async def test_loss_of_large_datagrams_is_reported(limit):
    class LowMtuSocket(socket.socket):
        """A socket that silently drops large datagrams."""

        def sendto(self, data, to):
            return len(data) if len(data) > limit else super().sendto(data, to)

    class LowMtuSystem(System):
        def listen(self, address):
            sock, reached = super().listen(address)
            link = LowMtuSocket(sock.family, sock.type, fileno=sock.detach())
            link.setblocking(False)
            return link, reached

    install_system_factory(
        lambda settings: LowMtuSystem() if settings.name == "narrow" else System()
    )
    async with (
        Node(config("one")) as one,
        Node(config("narrow", join=[str(one.address)])) as narrow,
    ):
        serve_stats(one)
        serve_stats(narrow)
        await eventually(lambda: one.readiness.ready and narrow.readiness.ready)
        (what,) = await findings_of(one, "datagrams")
    assert what == "large datagrams are lost between this agent and narrow"


async def test_member_with_wrong_secret_is_reported_with_datagram_count():
    log = logging.getLogger("coterie")
    log.addHandler(doctor.RECENT_EVENTS)
    try:
        async with Node(config("one", secret="a" * 64)) as one:
            settings = config("two", secret="b" * 64, join=[str(one.address)], ready_timeout=0)
            async with Node(settings) as two:
                warning = format_warning(OperatorWarning("cannot decrypt", two.address, "")).text
                await eventually(
                    lambda: any(
                        warning in logged.message for logged in doctor.RECENT_EVENTS.since(0)
                    )
                )
            content = await examine(one)
        messages = [
            each["what"] for each in content["findings"] if each["check"] == "secret.differs"
        ]
        assert any(warning in each and re.search(r" datagrams?\)$", each) for each in messages)
        # The source must not be reported a second time.
        assert "datagrams" not in {each["check"] for each in content["findings"]}
    finally:
        log.removeHandler(doctor.RECENT_EVENTS)


async def test_undecryptable_datagrams_are_counted_per_source():
    async with Node(config("one")) as one:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.bind(("127.0.0.1", 0))
            source = "{}:{}".format(*sender.getsockname())
            for _ in range(3):
                sender.sendto(b"hello", one.address)
            await eventually(lambda: one.statistics().dropped == {"size": 3})
        content = await examine(one)
    (what,) = [each["what"] for each in content["findings"] if each["check"] == "datagrams"]
    assert re.fullmatch(rf"cannot decrypt 3 datagrams from {source}, most recently \d+ s ago", what)
    (measured,) = content["measured"]["unopened"]
    assert (measured["address"], measured["datagrams"]) == (source, 3)
    assert 0 <= time.time() - datetime.fromisoformat(measured["last"]).timestamp() < 60


async def test_number_of_reported_sources_is_limited():
    """Sources that have been quiet for a long time appear only in the measurements."""
    async with Node(config("one")) as one:
        long_ago = clock() - round(doctor.RECENT_WINDOW_SECONDS * SECOND)
        for number in range(12):
            source = Address(f"127.0.1.{number}", 9)
            one._runtime.started_peer().components.inbox.decrypt_failures.count(
                source, long_ago if number < 2 else clock()
            )
        content = await examine(one)
    messages = [each["what"] for each in content["findings"] if each["check"] == "datagrams"]
    assert len(messages) == doctor.MAX_LISTED_SOURCES + 1
    assert messages[-1] == "cannot decrypt datagrams from 2 more hosts"
    assert len(content["measured"]["unopened"]) == 12


async def test_slow_disk_full_disk_and_low_file_limit_are_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(doctor, "MAX_FSYNC_SECONDS", 0)
    monkeypatch.setattr(findings, "MIN_FREE_BYTES", 2**80)
    monkeypatch.setattr(doctor, "MIN_FILE_LIMIT", 2**62)
    async with Node(config("one", data_dir=tmp_path)) as one:
        content = await examine(one)
    reported = [each for each in content["findings"] if each["check"] in ("disk", "files")]
    assert [finding["check"] for finding in reported] == ["disk", "disk", "files"]
    assert all(finding["remedy"] for finding in reported)


async def test_recovered_majority_is_not_reported(monkeypatch):
    """Ignore a stale quorum state, which lags the member count by five seconds."""
    async with Node(config("one")) as one:
        for present, expected in ((3, []), (1, [MINORITY.format(1, 3)])):
            view = QuorumView("minority", present, 3, ("two", "three")[: 3 - present])
            monkeypatch.setattr(Node, "quorum", property(lambda _, view=view: view))
            assert await findings_of(one, "members") == expected


async def test_minority_is_reported_before_the_others_are_declared_failed():
    async with (
        Node(config("one", fault_injection=True, profile="wan")) as one,
        Node(config("two", join=[str(one.address)], profile="wan")) as two,
    ):
        await one.sync(acks=2, timeout=20)
        one.block([two.address])
        assert MINORITY.format(1, 2) in await findings_of(one, "members")
        assert one.quorum.present == 2
        one.block([])


async def test_majority_is_advised_to_force_all_failed_members_to_leave(monkeypatch):
    monkeypatch.setattr("coterie.gossip.roster.Roster.failed", lambda _: ["two", "three"])
    async with Node(config("one")) as one:
        (finding,) = [f for f in (await examine(one))["findings"] if f["check"] == "members"]
    assert finding["remedy"].endswith("stopped permanently, run `coterie force-leave --all-failed`")


async def test_logged_warning_is_reported_with_its_age():
    record = logging.makeLogRecord({"msg": "%s has no settings", "args": ("a.toml",)})
    vars(record).update(log_event("settings.empty", "path"))
    record.levelno, record.created = logging.WARNING, record.created - 180
    doctor.RECENT_EVENTS.emit(record)
    async with Node(config("one")) as one:
        assert await findings_of(one, "settings.empty") == ["3 min ago: a.toml has no settings"]


async def test_unhealthy_services_are_reported(monkeypatch):
    async with Node(config("one")) as one:
        await eventually(lambda: one.readiness.ready)
        two = Node(config("two", join=[str(one.address)]))
        async with two:
            two.services.register("orders", port=80, check={"ttl": "1h", "status": "passing"})
            one.services.register("mail", port=25)
            one.services.register("billing", port=80, check={"ttl": "1h"})
            one.services.report("service:billing", "critical", "the queue is full")
            await eventually(lambda: one.services.healthy("orders"))
            assert await findings_of(one, "services") == [
                "billing has no healthy instance out of 1 (the queue is full)"
            ]
            one.services.report("service:billing", "Passing", "")
            assert await findings_of(one, "services") == []
            # Skip the graceful leave, as if the process had been killed.
            monkeypatch.setattr(two._runtime, "leave", trio.lowlevel.checkpoint)
        await eventually(lambda: not one.services.healthy("orders"))
        assert await findings_of(one, "services") == [
            "orders has no healthy instance out of 1 (two has failed, and runs no checks)",
            "two has failed, so its checks are not running for: orders",
        ]


async def test_secret_mismatch_warnings_for_one_host_are_merged(monkeypatch):
    kinds = ["remote cannot decrypt", "cannot decrypt", "cannot decrypt"]
    addresses = ["10.0.0.9:7847", "10.0.0.9:7847", "10.0.0.9:50000"]
    messages = [
        format_warning(OperatorWarning(kind, Address.parse(address), "")).text
        for kind, address in zip(kinds, addresses, strict=True)
    ]
    logged = [
        LoggedEvent(
            time.time(), logging.WARNING, "secret.differs", text, {"address": address}, "", ()
        )
        for text, address in zip(messages, addresses, strict=True)
    ]
    monkeypatch.setattr(doctor.RECENT_EVENTS, "since", lambda *_: logged)
    async with Node(config("one")) as one:
        (finding,) = await findings_of(one, "secret.differs")
        assert finding.partition(" s ago: ")[2] == messages[1]


async def test_interrupted_restore_is_reported_until_it_is_repeated(tmp_path, monkeypatch):
    async with Node(config("old")) as old:
        old.map("prices").update({str(number): number for number in range(600)})
        await old.backup(tmp_path / "backup")
    async with Node(config("one")) as one:
        with monkeypatch.context() as patch:
            patch.setattr(SavedDeadlines, "on_merged", Mock(side_effect=OSError("cannot read")))
            with pytest.raises(OSError, match="cannot read"):
                await one.restore(tmp_path / "backup")
        assert await findings_of(one, "data.partial") == [
            "a restore or a range sync was interrupted, so entries may be missing"
        ]
        await one.restore(tmp_path / "backup")
        assert not await findings_of(one, "data.partial")


async def test_removed_secret_is_reported_until_the_file_is_updated(tmp_path):
    file, old, new = tmp_path / "secret", new_secret(), new_secret()
    file.write_text(old)
    async with Node(config("one", secret=None, secret_file=file)) as one:
        assert not await findings_of(one, "secret.outdated")
        (first,) = await one.keys.list()
        await one.keys.add(new)
        await one.keys.remove(first.id, force=True)
        # The finding must not depend on the warning, which is reported for only ten minutes.
        assert not doctor.RECENT_EVENTS.since(0, logging.WARNING)
        assert await findings_of(one, "secret.outdated") == [
            "the secret in this member's settings was removed from the cluster"
        ]
        file.write_text(new)
        await eventually(lambda: not one._runtime.started_peer().components.keys.is_secret_outdated)
        assert not await findings_of(one, "secret.outdated")


async def test_disk_is_checked_if_no_thread_can_start(tmp_path, monkeypatch):
    async def fail(*args, **options):
        raise RuntimeError("can't start new thread")

    async with Node(config("one", data_dir=tmp_path)) as one:
        monkeypatch.setattr(trio.to_thread, "run_sync", fail)
        assert "disk_sync" in (await examine(one))["measured"]


async def test_rights_without_a_holder_are_reported_until_they_are_recovered():
    async with Node(config("one")) as node:
        serve_stats(node)
        stock = node.bounded("stock")
        stock.increment(10)
        stock._write(stock._prefix + b"exited", (7, 0, ()))
        (finding,) = await findings_of(node, "data.rights")
        assert finding.endswith("7 of 'stock'")
        node.force_leave("unused", take_rights=True)
        assert await findings_of(node, "data.rights") == []
        assert stock.rights == 17


async def test_rights_of_a_replaced_host_are_recovered_by_declaring_its_disk_gone(monkeypatch):
    async with Node(config("one")) as node:
        serve_stats(node)
        stock = node.bounded("stock")
        stock._write(stock._prefix + b"exited", (7, 0, ()))
        absent = [AbsentDirectory("web-2", "id", is_awaited=True)]
        monkeypatch.setattr(Roster, "absent_directories", lambda _: absent)
        findings = (await examine(node))["findings"]
    (remedy,) = (each["remedy"] for each in findings if each["check"] == "data.rights")
    assert remedy.index("force-leave web-2 --disk-gone") < remedy.index("--take-rights")


async def test_rights_of_a_primary_are_not_reported_on_its_standby(tmp_path):
    async with Node(config("primary")) as node:
        node.bounded("stock").increment(10)
        await node.backup(tmp_path / "backup")
    async with Node(config("standby")) as node:
        serve_stats(node)
        await node.restore(tmp_path / "backup")
        node.bounded("stock").increment()
        assert await findings_of(node, "data.rights") == []


async def test_restored_rights_are_noted_until_a_member_takes_them(tmp_path):
    async def notes():
        found = (await examine(node))["notes"]
        return [each["what"] for each in found if each["check"] == "restored"]

    async with Node(config("lost")) as node:
        node.bounded("stock").increment(10)
        await node.backup(tmp_path / "backup")
    async with Node(config("new")) as node:
        serve_stats(node)
        await node.restore(tmp_path / "backup")
        assert await notes() == ["no member can spend these restored rights: 10 of 'stock'"]
        await node.restore(tmp_path / "backup", take_rights=True)
        await eventually(lambda: node.bounded("stock").rights == 10)
        assert await notes() == []


async def test_overspent_bounded_counter_is_reported():
    async with Node(config("one")) as node:
        serve_stats(node)
        stock = node.bounded("stock")
        stock.increment(10)
        stock.decrement(10)
        assert await findings_of(node, "data.overspent") == []
        # This is the row of an heir that has spent seven of the same rights.
        stock._write(stock._prefix + b"heir", (0, 7, ()))
        (finding,) = await findings_of(node, "data.overspent")
        assert finding.endswith("'stock' by 7")
        assert stock.value == 0
