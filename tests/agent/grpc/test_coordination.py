"""Tests of leader election and presence over gRPC, which last as long as the client's call."""

import grpc

from coterie.agent.grpc.values import to_message, v1
from tests.agent.grpc.calling import SECONDS, fails, with_agent


async def test_leadership_is_held_until_call_ends():
    def check(agent):
        leader = v1.GetLeaderRequest(name="job")
        with fails(grpc.StatusCode.NOT_FOUND, "no member leads 'job'"):
            agent.coordination.GetLeader(leader, timeout=SECONDS)
        calls = [agent.coordination.Lead(v1.LeadRequest(name="job"), timeout=SECONDS)]
        first = next(answer.term for answer in calls[0] if answer.term)
        found = agent.coordination.GetLeader(leader, timeout=SECONDS)
        assert (found.member.name, found.term) == ("agent", first)
        calls.append(agent.coordination.Lead(v1.LeadRequest(name="job"), timeout=SECONDS))
        assert not next(calls[1]).term
        calls[0].cancel()
        assert next(answer.term for answer in calls[1] if answer.term) > first
        calls[1].cancel()
        with fails(grpc.StatusCode.INVALID_ARGUMENT, "the names of all members"):
            list(agent.coordination.Lead(v1.LeadRequest(name="x", majority=True), timeout=SECONDS))

    await with_agent(check)


async def test_presence_entry_exists_until_call_ends():
    ann = to_message("ann")

    def check(agent):
        watch = agent.coordination.WatchEntries(v1.WatchEntriesRequest(topic="t"), timeout=SECONDS)
        call = agent.coordination.Enter(v1.EnterRequest(topic="t", entry=ann), timeout=SECONDS)
        next(call)
        assert next(watch).arrived == ann
        call.cancel()
        assert next(watch).departed == ann
        watch.cancel()

    await with_agent(check)
