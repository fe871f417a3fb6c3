"""The public API of `Node` in a trio application, on real sockets."""

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from coterie.crdt import CrdtError, ORSet, PNCounter
from coterie.gossip import Address, MemberFailed, MemberJoined, MemberLeft, MemberSuspected
from coterie.node import (
    Config,
    CounterChanged,
    ElementAdded,
    ElementRemoved,
    EntryDeleted,
    EntryPut,
    Lagged,
    Node,
    NodeClosed,
    Snapshot,
    StartError,
    SyncTimeout,
    ValueChanged,
)
from coterie.node.driver.driver import Driver
from tests.node.trio_nodes import config, states
from tests.waiting import eventually


@pytest.fixture
async def three() -> AsyncIterator[tuple[Node, Node, Node]]:
    async with AsyncExitStack() as stack:
        one = await stack.enter_async_context(Node(config("web-1", fault_injection=True)))
        join = [str(one.address)]
        settings = {"join": join, "fault_injection": True}
        two = await stack.enter_async_context(Node(config("web-2", **settings)))
        last = await stack.enter_async_context(Node(config("web-3", **settings)))
        nodes = (one, two, last)
        await eventually(lambda: all(states(node) == ["alive"] * 3 for node in nodes))
        yield nodes


async def test_writes_replicate_among_three_nodes(three: tuple[Node, Node, Node]) -> None:
    one, two, last = three
    one.counter("visits").increment()
    two.set("online").add("alice")
    last.map("config")["theme"] = "dark"
    await last.sync(acks="all", timeout=5.0)
    assert one.map("config")["theme"] == "dark"
    await eventually(lambda: len({node.digest() for node in three}) == 1)
    assert last.counter("visits").value == 1
    assert "alice" in one.set("online")
    assert one.names() == {"config": "map", "online": "set", "visits": "counter"}
    assert one.names("on") == {"online": "set"}


async def test_name_cannot_be_opened_as_another_type(three: tuple[Node, Node, Node]) -> None:
    three[0].counter("visits").increment()
    with pytest.raises(CrdtError, match="'visits' is a counter, not a set"):
        three[0].set("visits")


async def test_internal_names_are_not_accessible() -> None:
    async with Node(Config(bind="127.0.0.1:0")) as node:
        node.presence("room").add("ann")
        with pytest.raises(CrdtError, match="reserved for internal use"):
            node.map("\0coterie presence")
        with pytest.raises(KeyError):
            node.drop("\0coterie presence")
        assert list(node.presence("room")) == ["ann"]


async def test_members_show_names_addresses_and_tags() -> None:
    async with (
        Node(config("a", tags={"role": "web"})) as a,
        Node(config("b", join=[str(a.address)])) as b,
    ):
        await eventually(lambda: len(b.members()) == 2)
        seen = b.members()[0]
        assert (seen.name, seen.state, dict(seen.tags)) == ("a", "alive", {"role": "web"})
        assert (seen.address, seen.id) == (a.address, a.id)
        await eventually(lambda: b.members()[0].rtt is not None)


async def test_rtt_is_estimated_between_other_members(three: tuple[Node, Node, Node]) -> None:
    one = three[0]
    await eventually(lambda: one.rtt("web-2", "web-3") is not None)
    assert one.rtt("web-1", "web-1") == 0.0
    assert one.rtt("web-1", "nobody") is None
    assert 0 < (one.rtt("web-3", "web-1") or 0.0) < 5.0


async def test_sync_timeout_reports_the_counts_and_keeps_the_write(
    three: tuple[Node, Node, Node],
) -> None:
    one, two, last = three
    one.block([two.address, last.address])
    one.counter("visits").increment()
    with pytest.raises(SyncTimeout) as caught:
        await one.sync(acks="majority", timeout=0.2)
    assert (caught.value.reached, caught.value.wanted) == (1, 2)
    assert one.counter("visits").value == 1
    one.block([])
    await one.sync(acks=3, timeout=10.0)
    assert last.counter("visits").value == 1


@pytest.mark.slow
async def test_node_that_has_not_joined_is_not_a_majority() -> None:
    async with Node(config("alone", join=["127.0.0.1:9"], ready_timeout=0)) as node:
        node.counter("visits").increment()
        assert not node.converged()
        for acks in ("majority", "all"):
            with pytest.raises(SyncTimeout) as caught:
                await node.sync(acks=acks, timeout=0.05)
            assert (caught.value.reached, caught.value.wanted) == (1, 2)


async def test_sync_waits_for_the_disk_and_later_writes_are_still_saved(tmp_path: Path) -> None:
    async with Node(config("kept", data_dir=tmp_path)) as node:
        disk = node._runtime.disk
        assert disk is not None
        for number in range(1, 6):
            node.counter("visits").increment()
            given = disk.save_count
            await node.sync(acks=1, timeout=5.0)
            assert disk._durable_count > given, f"write {number} was not saved"
        node.counter("visits").increment()
        await eventually(lambda: disk._durable_count == disk.save_count > 5)


async def test_node_does_not_start_in_a_cancelled_scope() -> None:
    with trio.fail_after(10), trio.move_on_after(0) as scope:
        async with Node(config("never")):
            raise AssertionError("it started")
    assert scope.cancelled_caught


async def test_node_rejects_writes_and_subscriptions_after_leaving() -> None:
    async with Node(config("gone")) as node:
        counter = node.counter("visits")
        await node.leave()
        uses: list[Callable[[], object]] = [
            lambda: node.counter("visits"),
            node.watch,
            node.events,
        ]
        for use in uses:
            with pytest.raises(NodeClosed, match="has left"):
                use()
        for kind in (CrdtError, NodeClosed):
            with pytest.raises(kind, match="has left"):
                counter.increment()
        with pytest.raises(NodeClosed):
            await node.sync(acks=1, timeout=1.0)
        assert states(node) == ["left"]


@pytest.mark.long
async def test_failed_members_count_toward_the_majority_total(
    three: tuple[Node, Node, Node],
) -> None:
    one, two, last = three
    one.block([two.address, last.address])
    await eventually(lambda: states(one) == ["alive", "failed", "failed"])
    with pytest.raises(SyncTimeout):
        await one.sync(acks="majority", timeout=0.1)


async def test_opened_value_has_exactly_the_requested_type() -> None:
    async with Node(config("a")) as node:
        assert type(node.counter("visits")) is PNCounter
        assert type(node.open_value("online", ORSet)) is ORSet


async def test_invalid_acks_are_rejected(three: tuple[Node, Node, Node]) -> None:
    for acks in (0, -1, "most", True):
        with pytest.raises(ValueError, match="acks must be a positive integer"):
            await three[0].sync(acks=acks, timeout=1.0)  # type: ignore[arg-type]


@pytest.mark.slow
async def test_partition_is_detected_and_heals(three: tuple[Node, Node, Node]) -> None:
    one, two, last = three
    one.block([two.address, last.address])
    one.set("online").add("left side")
    two.set("online").add("right side")
    await eventually(lambda: states(two) == ["failed", "alive", "alive"])
    await eventually(lambda: states(last) == ["failed", "alive", "alive"])
    one.block([])
    await eventually(lambda: all(states(node) == ["alive"] * 3 for node in three))
    await eventually(lambda: len({node.digest() for node in three}) == 1)
    assert last.set("online").value == {"left side", "right side"}


async def test_block_requires_fault_injection() -> None:
    async with Node(config("careful")) as node:
        with pytest.raises(PermissionError, match="fault_injection is off"):
            node.block([Address("127.0.0.1", 1)])


async def test_exiting_the_block_is_a_graceful_leave() -> None:
    async with Node(config("stays")) as stays:
        events: list[object] = []

        async def listen(task_status: trio.TaskStatus[None]) -> None:
            task_status.started()
            events.extend([event async for event in stays.events()])

        async with trio.open_nursery() as nursery:
            await nursery.start(listen)
            async with Node(config("goes", join=[str(stays.address)])) as goes:
                await eventually(lambda: len(stays.members()) == 2)
                goes.counter("last words").increment()
            assert goes.phase == "left"
            await eventually(lambda: states(stays) == ["left", "alive"])
            assert stays.counter("last words").value == 1
            await stays.leave()
        assert [type(event) for event in events] == [MemberJoined, MemberLeft]


async def test_subscription_before_startup_gets_the_first_events(
    three: tuple[Node, Node, Node],
) -> None:
    fourth = Node(config("fourth", join=[str(three[0].address)]))
    events = fourth.events()
    async with fourth:
        await eventually(lambda: len(fourth.members()) == 4)
        assert isinstance(await anext(events), MemberJoined)


async def test_cancelled_node_leaves_gracefully() -> None:
    async with Node(config("stays")) as stays:
        with trio.move_on_after(60) as scope:
            async with Node(config("cancelled", join=[str(stays.address)])):
                await eventually(lambda: len(stays.members()) == 2)
                scope.cancel()
                await trio.sleep_forever()
        assert scope.cancelled_caught
        await eventually(lambda: states(stays) == ["left", "alive"])


async def test_exception_in_the_block_propagates_unwrapped() -> None:
    with pytest.raises(KeyError, match="mine"):
        async with Node(config("careless")):
            raise KeyError("mine")


async def test_background_task_failure_interrupts_the_block(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def broken(_: Driver, **__: bool) -> None:
        raise AssertionError("an invariant does not hold")

    with pytest.raises(AssertionError, match="an invariant does not hold"):  # noqa: PT012  # it waits
        async with Node(config("broken")):
            monkeypatch.setattr(Driver, "drain", broken)
            await trio.sleep_forever()


@pytest.mark.slow
async def test_node_with_another_secret_cannot_join(
    three: tuple[Node, Node, Node],
) -> None:
    one = three[0]
    before = one.digest()
    join = [str(node.address) for node in three]
    outsider = config("stranger", secret="not yours", join=join, ready_timeout=0)
    async with Node(outsider) as outside:
        outside.counter("visits").increment(1000)
        await eventually(lambda: one.statistics().dropped.get("unopened", 0) >= 3)
        assert len(outside.members()) == 1
    assert states(one) == ["alive"] * 3
    assert one.digest() == before


async def test_garbage_on_the_socket_is_counted_and_changes_nothing(
    three: tuple[Node, Node, Node],
) -> None:
    one = three[0]
    before = one.digest()
    with trio.socket.socket(trio.socket.AF_INET, trio.socket.SOCK_DGRAM) as sock:
        for garbage in (b"", b"\x00", b"\x01" * 100, b"GET / HTTP/1.1\r\n\r\n" * 9, b"\xff" * 2000):
            await sock.sendto(garbage, tuple(one.address))
    await eventually(lambda: sum(one.statistics().dropped.values()) >= 5)
    assert one.statistics().dropped == {"size": 3, "version": 2}
    assert states(one) == ["alive"] * 3
    assert one.digest() == before


async def test_port_in_use_gives_a_single_line_error() -> None:
    async with Node(config("first")) as first:
        with pytest.raises(StartError) as caught:
            async with Node(config("second", bind=str(first.address))):
                pass
    assert "the port is taken" in str(caught.value)
    assert "\n" not in str(caught.value)


async def test_restarted_node_recovers_its_data_id_and_members(tmp_path: Path) -> None:
    kept = config("kept", data_dir=tmp_path / "kept")
    async with Node(config("friend")) as friend:
        async with Node(kept) as node:
            await node.join([str(friend.address)])
            await eventually(lambda: len(node.members()) == 2)
            node.counter("visits").increment(3)
            node.set("online").add("alice")
            node.set("online").discard("alice")
            identity, digest = node.id, node.digest()
        friend.counter("visits").increment()
        async with Node(kept) as node:
            assert node.id == identity
            await eventually(lambda: len(node.members()) == 2)
            await eventually(lambda: node.counter("visits").value == 4)
            assert node.digest() != digest
            await eventually(lambda: node.digest() == friend.digest())
            assert states(friend) == ["alive", "alive"]


async def test_data_directory_cannot_be_used_by_two_nodes(tmp_path: Path) -> None:
    async with Node(config("first", data_dir=tmp_path)):
        with pytest.raises(StartError, match="another process is using it"):
            async with Node(config("second", data_dir=tmp_path)):
                pass


async def test_data_directory_with_an_invalid_database_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "state.db").write_bytes(b"this is no database" * 100)
    with pytest.raises(StartError, match="cannot be used"):
        async with Node(config("node", data_dir=tmp_path)):
            pass


async def test_unstarted_node_raises_node_closed() -> None:
    node = Node(config("idle"))
    assert node.phase == "new"
    with pytest.raises(NodeClosed, match="was not started"):
        node.counter("visits")


@pytest.mark.slow
async def test_unreachable_join_address_does_not_prevent_startup() -> None:
    async with Node(config("hermit", join=["127.0.0.1:9", "no.such.host.invalid:7847"])) as node:
        node.counter("visits").increment()
        await node.sync(acks=1, timeout=1.0)
        assert states(node) == ["alive"]


async def test_watch_starts_with_a_snapshot_and_reports_each_kind_of_change() -> None:
    async with (
        Node(config("a")) as a,
        Node(config("b", join=[str(a.address)])) as b,
    ):
        a.map("config")["theme"] = "dark"
        seen = []
        async for change in a.watch(prefix="config"):
            seen.append(change)
            if len(seen) == 1:
                b.map("config")["size"] = [1, 2]
            elif len(seen) == 2:
                del a.map("config")["theme"]
                # This name is outside the watched prefix.
                a.counter("visits").increment()
                a.counter("config/visits").increment(2)
                a.set("config/online").add("alice")
            elif len(seen) == 5:
                a.set("config/online").remove("alice")
            elif len(seen) == 6:
                break
        assert seen == [
            Snapshot({"config": {"theme": "dark"}}),
            EntryPut("config", "size", [1, 2]),
            EntryDeleted("config", "theme"),
            CounterChanged("config/visits", 2),
            ElementAdded("config/online", "alice"),
            ElementRemoved("config/online", "alice"),
        ]


async def test_slow_watcher_gets_lagged_and_a_new_snapshot() -> None:
    async with Node(config("busy")) as node:
        seen = []
        async for change in node.watch():
            seen.append(change)
            if len(seen) == 1:
                for number in range(5000):
                    node.map("config")[f"{number:04}"] = number
            if len(seen) == 3:
                break
        assert seen[0] == Snapshot({})
        assert seen[1] == Lagged(5000)
        assert seen[2] == Snapshot({"config": {f"{n:04}": n for n in range(5000)}})


async def test_every_crdt_type_is_replicated_and_watched() -> None:
    async with (
        Node(config("a")) as a,
        Node(config("b", join=[str(a.address)])) as b,
    ):
        watch = b.watch("all/")
        assert await anext(watch) == Snapshot({})
        a.bounded("all/stock").increment(3)
        a.register("all/register").set([1])
        a.mvregister("all/values").set("x")
        a.flag("all/flag").enable()
        cart = a.ormap("all/carts").map("ann")
        cart.counter("milk").increment(2)
        cart.set("tags").add("weekly")
        expected = {
            "all/stock": 3,
            "all/register": [1],
            "all/values": ["x"],
            "all/flag": True,
            "all/carts": {"ann": {"milk": 2, "tags": {"weekly"}}},
        }
        received: dict[str, object] = {}
        while received != expected:
            change = await anext(watch)
            if change.name == "all/carts":
                assert isinstance(change, EntryPut)
                received[change.name] = {change.key: change.value}
                continue
            assert isinstance(change, CounterChanged | ValueChanged)
            assert isinstance(change, CounterChanged) is (change.name == "all/stock")
            received[change.name] = change.value
        assert b.names("all/") == {
            "all/carts": "ormap",
            "all/flag": "flag",
            "all/register": "register",
            "all/stock": "bounded",
            "all/values": "mvregister",
        }
        await eventually(lambda: a.digest() == b.digest())
        b.ormap("all/carts").delete("ann")
        b.flag("all/flag").disable()
        await eventually(lambda: a.digest() == b.digest())
        assert a.ormap("all/carts").value == {}
        assert a.flag("all/flag").value is False
        with pytest.raises(CrdtError, match="is a register, not a flag"):
            a.flag("all/register")


async def test_watch_raises_when_the_node_leaves() -> None:
    async with Node(config("short")) as node:
        watch = node.watch()
        assert await anext(watch) == Snapshot({})
        await node.leave()
        with pytest.raises(NodeClosed, match="has left"):
            await anext(watch)


@pytest.mark.slow
async def test_unreachable_member_is_reported_as_failed_not_left(
    three: tuple[Node, Node, Node],
) -> None:
    one, two, last = three
    events = two.events()
    one.block([two.address, last.address])
    with trio.fail_after(20):
        async for event in events:
            assert isinstance(event, MemberSuspected | MemberFailed)
            assert event.member.name == "web-1"
            if isinstance(event, MemberFailed):
                break


async def test_concurrent_syncs_share_a_flush_even_if_some_are_cancelled(
    tmp_path: Path,
) -> None:
    async with Node(config("a", data_dir=tmp_path)) as node:
        saved, commits = node._runtime.disk._commit, []
        node._runtime.disk._commit = lambda records: commits.append(records) or saved(records)
        done = []

        async def put(key: str, scope: trio.CancelScope) -> None:
            with scope:
                node.map("m")[key] = 1
                await node.sync(acks=1, timeout=10)
                done.append(key)

        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                scopes = [trio.CancelScope() for _ in range(20)]
                for number, scope in enumerate(scopes):
                    nursery.start_soon(put, str(number), scope)
                await trio.lowlevel.checkpoint()
                # Cancel the first tasks, one of which is performing the shared flush.
                for scope in scopes[:3]:
                    scope.cancel()
        assert len(done) >= 17
        assert len(commits) <= 4
        assert len(node.map("m")) == 20
