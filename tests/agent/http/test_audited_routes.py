"""With an audit log, every route answers as without one, and every change is noted."""

import http.client
import json

import grpc
import pytest
import trio

from coterie.agent.auditing.inspection import latest
from coterie.agent.auditing.log import audit_at
from coterie.agent.consul import application
from coterie.agent.consul.endpoints import Routes
from coterie.agent.grpc import service
from tests.agent.discovery.listeners import doors
from tests.agent.grpc.calling import with_agent
from tests.agent.http.served import served

LEAVE = "/v1/leave"

BODIES = "{}", "[]", '["a"]', '{"name": "\\ud800", "topic": "\\ud800", "key": "\\ud800"}'


@pytest.fixture
def log(tmp_path):
    yield tmp_path / "audit.log"
    audit_at(tmp_path / "audit.log").close()


async def test_every_route_answers_and_is_noted(log):
    def ask(place, method, target, body=""):
        """The status of an answer, of which streams have no end."""
        connection = http.client.HTTPConnection(place, timeout=20)
        connection.request(method, target, body)
        try:
            return connection.getresponse().status
        finally:
            connection.close()

    def check(place):
        connection = http.client.HTTPConnection(place, timeout=20)
        connection.request("GET", "/openapi.json")
        paths = json.loads(connection.getresponse().read())["paths"]
        connection.close()
        asked = 0
        for path in sorted(paths, key=LEAVE.__eq__):
            target = path.replace("{path}", "a/b").replace("{", "").replace("}", "")
            for method in map(str.upper, paths[path]):
                for body in BODIES if method != "GET" and path != LEAVE else [""]:
                    status = ask(place, method, target, body)
                    assert status < 500, (method, target, body)
                    asked += 1
                    if method != "GET" and not path.startswith("/v1/limits"):
                        (record,) = latest([log], None, None, 1)
                        assert record["result"] == str(status), (method, target, record)
        assert asked > 100

    async with served(audit=log) as place:
        await trio.to_thread.run_sync(check, place)


async def test_every_call_over_grpc_answers(log):
    def check(agent):
        begun = {
            path: agent.channel.stream_stream(path)(iter([b""]), timeout=2)
            for path in service.NEEDS
        }
        codes = {path: call.code() for path, call in begun.items()}
        expected = {
            grpc.StatusCode.OK,
            grpc.StatusCode.INVALID_ARGUMENT,
            grpc.StatusCode.NOT_FOUND,
            grpc.StatusCode.DEADLINE_EXCEEDED,  # a stream without an end
        }
        assert {path: code for path, code in codes.items() if code not in expected} == {}

    await with_agent(check, audit=log)
    done = {each["do"] for each in latest([log], None, None, 99)}
    assert done == {"broadcast", "drop", "enter", "lead", "query"}  # an empty `Write` has no names


async def test_every_endpoint_of_consul_answers_and_is_noted(log, monkeypatch):
    known = {}

    def routes(*parts):
        for part in parts:
            known.update(part)
        return Routes(*parts)

    monkeypatch.setattr(application, "Routes", routes)
    async with doors(audit=log) as agent:
        await agent.get("catalog/datacenters")  # it is there
        for place, endpoint in known.items():
            method, path = place.replace("* ", "PUT ").split()
            for body in BODIES if endpoint.scope != "read" else [""]:
                reply = await agent.ask(method, f"{path}a/b" if path[-1] == "/" else path, body)
                assert reply.status < 500, (place, body, reply)
                if endpoint.scope != "read":
                    (record,) = latest([log], None, None, 1)
                    assert record["result"] == str(reply.status), (place, body, record)
    assert len(known) > 30
