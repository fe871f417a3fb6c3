"""Checks that every route still works with an audit log, and that every change is recorded."""

import http.client
import json

import grpc
import pytest
import trio

from coterie.agent.auditing.inspection import latest_records
from coterie.agent.auditing.log import get_audit_log
from coterie.agent.consul import application
from coterie.agent.consul.endpoints import Routes
from coterie.agent.grpc import service
from tests.agent.grpc.calling import with_agent
from tests.agent.http.served import served
from tests.agent.listeners import discovery_agent

LEAVE = "/v1/leave"

BODIES = "{}", "[]", '["a"]', '{"name": "\\ud800", "topic": "\\ud800", "key": "\\ud800"}'


@pytest.fixture
def log(tmp_path):
    yield tmp_path / "audit.log"
    get_audit_log(tmp_path / "audit.log").close()


async def test_every_http_route_responds_and_mutations_are_audited(log):
    def request_status(address, method, target, body=""):
        """Return the response status without reading the body, which may be endless."""
        connection = http.client.HTTPConnection(address, timeout=20)
        connection.request(method, target, body)
        try:
            return connection.getresponse().status
        finally:
            connection.close()

    def check(address):
        connection = http.client.HTTPConnection(address, timeout=20)
        connection.request("GET", "/openapi.json")
        paths = json.loads(connection.getresponse().read())["paths"]
        connection.close()
        request_count = 0
        for path in sorted(paths, key=LEAVE.__eq__):
            target = path.replace("{path}", "a/b").replace("{", "").replace("}", "")
            for method in map(str.upper, paths[path]):
                for body in BODIES if method != "GET" and path != LEAVE else [""]:
                    status = request_status(address, method, target, body)
                    assert status < 500, (method, target, body)
                    request_count += 1
                    if method != "GET" and not path.startswith("/v1/limits"):
                        (record,) = latest_records([log], None, None, 1)
                        assert record["result"] == str(status), (method, target, record)
        assert request_count > 100

    async with served(audit=log) as address:
        await trio.to_thread.run_sync(check, address)


async def test_every_grpc_method_responds_and_mutations_are_audited(log):
    def check(agent):
        begun = {
            path: agent.channel.stream_stream(path)(iter([b""]), timeout=2)
            for path in service.REQUIRED_SCOPES
        }
        codes = {path: call.code() for path, call in begun.items()}
        expected = {
            grpc.StatusCode.OK,
            grpc.StatusCode.INVALID_ARGUMENT,
            grpc.StatusCode.NOT_FOUND,
            # Streaming methods run until their deadline.
            grpc.StatusCode.DEADLINE_EXCEEDED,
        }
        assert {path: code for path, code in codes.items() if code not in expected} == {}

    await with_agent(check, audit=log)
    done = {each["do"] for each in latest_records([log], None, None, 99)}
    # An empty `Write` has no names, so it produces no record.
    assert done == {"broadcast", "drop", "enter", "lead", "query"}


async def test_every_consul_endpoint_responds_and_mutations_are_audited(log, monkeypatch):
    known = {}

    def routes(*parts):
        for part in parts:
            known.update(part)
        return Routes(*parts)

    monkeypatch.setattr(application, "Routes", routes)
    async with discovery_agent(audit=log) as agent:
        # Wait until the Consul listener is up.
        await agent.get("catalog/datacenters")
        for route, endpoint in known.items():
            method, path = route.replace("* ", "PUT ").split()
            for body in BODIES if endpoint.scope != "read" else [""]:
                reply = await agent.http_request(
                    method, f"{path}a/b" if path[-1] == "/" else path, body
                )
                assert reply.status < 500, (route, body, reply)
                if endpoint.scope != "read":
                    (record,) = latest_records([log], None, None, 1)
                    assert record["result"] == str(reply.status), (route, body, record)
    assert len(known) > 30
