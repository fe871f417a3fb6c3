"""Tests of membership, broadcasts, queries and health checks over gRPC."""

from contextlib import aclosing
from functools import partial

import grpc
import trio
import trio.testing

from coterie.agent.grpc.health import HealthHandler
from coterie.agent.grpc.health import v1 as health
from coterie.agent.grpc.values import from_message, to_message, v1
from coterie.agent.http.requests import streams
from coterie.node import Config, Node
from tests.agent.grpc.calling import SECONDS, Agent, fails, with_agent
from tests.agent.http.served import served


async def test_member_joins_answers_query_and_leaves():
    async with served() as address:
        with grpc.insecure_channel(address) as channel:
            agent = Agent(channel)
            events = agent.members.Watch(v1.WatchMembersRequest(), timeout=SECONDS)
            next_event = partial(trio.to_thread.run_sync, next, events)
            (first,) = (await next_event()).snapshot.members
            assert (first.name, first.state) == ("agent", v1.MEMBER_STATE_ALIVE)
            config = Config(name="node", bind="127.0.0.1:0", join=[first.address], tags={"a": "b"})
            async with Node(config) as node:
                (joined,) = (await next_event()).changes
                assert (joined.kind, joined.member.name) == (v1.MEMBER_EVENT_KIND_JOINED, "node")
                assert joined.member.tags == {"a": "b"}
                node.answer("load", lambda question: [question.payload, 0.5])
                await trio.to_thread.run_sync(check_messaging, agent)
            (left,) = (await next_event()).changes
            assert (left.kind, left.member.state) == (
                v1.MEMBER_EVENT_KIND_LEFT,
                v1.MEMBER_STATE_LEFT,
            )
            events.cancel()


def check_messaging(agent):
    """Exercise broadcasts and queries between the agent and the second node."""
    members = agent.members.List(v1.ListMembersRequest(), timeout=SECONDS).members
    assert [member.name for member in members] == ["agent", "node"]
    mine = agent.messages.Subscribe(v1.SubscribeRequest(topic="t"), timeout=SECONDS)
    every = agent.messages.Subscribe(v1.SubscribeRequest(), timeout=SECONDS)
    for events in (mine, every):
        events.initial_metadata()
    for topic in ("other", "t"):
        request = v1.BroadcastRequest(topic=topic, payload=to_message({"of": topic}))
        agent.messages.Broadcast(request, timeout=SECONDS)
    event = next(mine).event
    assert (event.origin, event.topic, from_message(event.payload)) == ("agent", "t", {"of": "t"})
    assert [next(every).event.topic for _ in range(2)] == ["other", "t"]
    request = v1.QueryRequest(topic="load", payload=to_message(1), where={"tags": {"a": "b"}})
    answer, end = agent.messages.Query(request, timeout=SECONDS)
    assert (answer.answer.responder, from_message(answer.answer.payload)) == ("node", [1, 0.5])
    assert end == v1.QueryResponse(silent=v1.SilentMembers())
    with fails(grpc.StatusCode.INVALID_ARGUMENT):
        agent.messages.Broadcast(v1.BroadcastRequest(topic="x" * 10_000), timeout=SECONDS)
    for seconds in (-1, 1e300):
        with fails(grpc.StatusCode.INVALID_ARGUMENT):
            wrong = v1.QueryRequest(topic="load", timeout_seconds=seconds)
            list(agent.messages.Query(wrong, timeout=SECONDS))


async def test_health_is_reported_for_agent_and_services():
    def check(agent):
        for service in ("", "coterie.v1.Data"):
            request = health.HealthCheckRequest(service=service)
            assert agent.health.Check(request, timeout=SECONDS).status == 1
            assert next(agent.health.Watch(request, timeout=SECONDS)).status == 1
        unknown = health.HealthCheckRequest(service="bank")
        with fails(grpc.StatusCode.NOT_FOUND, "no service 'bank'"):
            agent.health.Check(unknown, timeout=SECONDS)
        assert next(agent.health.Watch(unknown, timeout=SECONDS)).status == 3

    await with_agent(check)


async def test_health_watch_reports_not_serving_after_leave(monkeypatch):
    async with Node(Config(bind="127.0.0.1:0")) as node:
        handler = HealthHandler(node)
        async with aclosing(await handler.watch(health.HealthCheckRequest())) as changes:
            assert (await anext(changes)).status == 1
            await node.leave()
            assert (await anext(changes)).status == 2
            monkeypatch.setattr(streams, "KEEP_ALIVE_SECONDS", 0.01)
            assert (await anext(changes)).status == 2


async def test_health_watch_does_not_poll_on_every_datagram():
    class Counted(HealthHandler):
        polls = 0

        def _health(self, service):
            self.polls += 1
            return super()._health(service)

    async with Node(Config(bind="127.0.0.1:0")) as node, trio.open_nursery() as nursery:
        handler = Counted(node)
        changes = await handler.watch(health.HealthCheckRequest())
        assert (await anext(changes)).status == 1
        nursery.start_soon(anext, changes)
        for _ in range(200):
            # Simulate the wakeup that incoming datagrams cause.
            node._runtime.driver.drain()
            await trio.testing.wait_all_tasks_blocked()
        assert handler.polls < 20
        nursery.cancel_scope.cancel()
