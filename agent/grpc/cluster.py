"""The services of `coterie.v1` about the cluster: `Members`, `Messages` and `Coordination`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import trio

from coterie.agent.grpc.framing import Failure, Status, refusals
from coterie.agent.grpc.streaming import Messages, ServiceCalls, timeout, told
from coterie.agent.grpc.values import from_message, to_message, v1
from coterie.agent.http.requests import streams
from coterie.gossip import Member, MemberEvent, NameConflict, UserEvent, UserEventsLost, where
from coterie.node import internal_api as inner
from coterie.node.coordination.leadership import Candidate
from coterie.node.coordination.presence import Arrived, Departed, check_topic
from coterie.node.errors import NodeClosed
from coterie.node.messaging import Answers
from coterie.node.subscriptions import Lagged


class MemberCalls(ServiceCalls):
    async def list(self, _: Any) -> Any:
        """All members that this one knows, itself included."""
        return v1.ListMembersResponse(members=map(member_message, inner.members(self.node)))

    async def watch(self, _: Any) -> Messages:
        """All members, then each change."""
        reader = self.node.events()
        return told(reader, self._tell, v1.WatchMembersResponse(), [self._snapshot()])

    def _snapshot(self, lagged: int = 0) -> Any:
        members = v1.ListMembersResponse(members=map(member_message, inner.members(self.node)))
        return v1.WatchMembersResponse(snapshot=members, lagged=lagged)

    def _tell(self, event: MemberEvent | Lagged) -> Iterator[Any]:
        if isinstance(event, Lagged):
            yield self._snapshot(event.missed)
            return
        kind = re.sub("(?<=[a-z])(?=[A-Z])", "_", type(event).__name__.removeprefix("Member"))
        change = v1.MemberEvent(
            kind=f"MEMBER_EVENT_KIND_{kind.upper()}",
            member=member_message(event.member),
            rival=str(event.rival) if isinstance(event, NameConflict) else "",
        )
        yield v1.WatchMembersResponse(changes=[change])


def member_message(member: Member) -> Any:
    return v1.Member(
        name=member.name,
        id=member.id,
        address=str(member.address),
        state=f"MEMBER_STATE_{member.state.upper()}",
        incarnation=member.incarnation,
        tags=member.tags,
        rtt_seconds=member.rtt,
    )


class MessageCalls(ServiceCalls):
    """Broadcasts and queries."""

    async def broadcast(self, request: Any) -> Any:
        """Send an event to all members."""
        with refusals():
            await self.node.broadcast(request.topic, from_message(request.payload))
        return v1.BroadcastResponse()

    async def subscribe(self, request: Any) -> Messages:
        """The events of a topic, or of all, from now on."""
        reader = self.node.broadcasts(request.topic if request.HasField("topic") else None)
        return told(reader, _event, v1.SubscribeResponse())

    async def query(self, request: Any) -> Messages:
        """Ask the members; their answers come as they arrive."""
        selected, seconds = request.where, timeout(request)
        with refusals():
            answers = await self.node.query(
                request.topic,
                from_message(request.payload),
                timeout=seconds,
                where=where(
                    names=selected.names,
                    tags=dict(selected.tags),
                    patterns=dict(selected.patterns),
                )
                if request.HasField("where")
                else None,
                relays=request.relays,
            )
        return _answers(answers)


async def _answers(answers: Answers) -> Messages:
    async for found in answers:
        answer = v1.Answer(responder=found.responder, payload=to_message(found.payload))
        yield v1.QueryResponse(answer=answer)
    yield v1.QueryResponse(silent=v1.SilentMembers(names=answers.silent))


def _event(event: UserEvent | UserEventsLost | Lagged) -> Iterator[Any]:
    match event:
        case UserEvent():
            told = v1.Event(
                origin=event.origin,
                topic=event.topic,
                payload=to_message(event.payload),
                sequence=event.sequence,
            )
            yield v1.SubscribeResponse(event=told)
        case UserEventsLost():
            lost = v1.LostEvents(origin=event.origin, missed=event.missed)
            yield v1.SubscribeResponse(lost=lost)
        case Lagged():
            yield v1.SubscribeResponse(lagged=event.missed)


class CoordinationCalls(ServiceCalls):
    """What a client takes lasts as long as its call is open."""

    async def lead(self, request: Any) -> Messages:
        """Want to lead, and tell whether this client does."""
        return self._lead(request.name, majority=request.majority)

    async def _lead(self, name: str, *, majority: bool) -> Messages:
        news = trio.Event()

        def changed() -> None:
            news.set()  # the latest

        with refusals():
            candidate = Candidate(self.node, name, majority=majority, changed=changed)
        try:
            while not candidate.why:
                news, term = trio.Event(), candidate.term
                yield v1.LeadResponse(term="" if term is None else str(term))
                with trio.move_on_after(streams.KEEP_ALIVE):
                    await news.wait()
            raise Failure(Status.ABORTED, f"the leadership {name!r} is lost: {candidate.why}")
        finally:
            candidate.resign()

    async def get_leader(self, request: Any) -> Any:
        """The member that leads, and its term."""
        found = inner.leader(self.node, request.name)
        if found is None:
            raise Failure(Status.NOT_FOUND, f"no member leads {request.name!r}")
        return v1.GetLeaderResponse(member=member_message(found[0]), term=found[1])

    async def enter(self, request: Any) -> Messages:
        """Add an entry, and remove it at the end."""
        with refusals():
            check_topic(request.topic)
        return self._enter(request.topic, from_message(request.entry), from_message(request.data))

    async def _enter(self, topic: str, entry: Any, data: Any) -> Messages:
        presences, removed = inner.active_peer(self.node).presences, trio.Event()
        with refusals():
            key = presences.add(topic, entry, data)

        def look(_: bytes) -> None:
            if not presences.holds(key):
                removed.set()

        presences.follow(topic, look)
        try:
            while not removed.is_set():
                yield v1.EnterResponse()
                with trio.move_on_after(streams.KEEP_ALIVE):
                    await removed.wait()
        finally:
            presences.unfollow(topic, look)
            with suppress(NodeClosed):  # it has ended with the node
                inner.active_peer(self.node).presences.withdraw(key)

    async def watch_entries(self, request: Any) -> Messages:
        """The entries that are present, then each that comes or goes."""
        with refusals():
            reader = self.node.presence(request.topic).watch()
        return told(reader, _tell, v1.WatchEntriesResponse())


def _tell(event: Arrived | Departed) -> Iterator[Any]:
    entry = to_message(event.entry)
    yield v1.WatchEntriesResponse(**{type(event).__name__.lower(): entry})
