"""Checks that the OpenAPI document is complete and that the agent conforms to it."""

import os
import subprocess
import sys

import pytest
import trio

from coterie.agent.server import application
from tests.agent.http.calling import http_request
from tests.agent.http.served import served

TYPES = "counters|gcounters|bounded|flags|registers|mvregisters|sets|maps|ormaps"

EXCLUDED_PATHS = (
    "/v1/(leave|events|monitor|broadcasts|watch|query|erase|members/(join|expel)|dashboard)"
)
"""Routes that stop the agent, disrupt its cluster or take a long time to respond."""


async def test_document_describes_every_route(monkeypatch):
    known = []
    routing = application.Router
    monkeypatch.setattr(
        application, "Router", lambda routes: routing(known.extend(routes) or known)
    )
    async with served() as address:
        agent = type("Agent", (), {"http": f"http://{address}"})
        status, _, document = await trio.to_thread.run_sync(
            http_request, agent, "GET", "/openapi.json"
        )
    assert status == 200
    operations = {
        (path, method) for path, methods in document["paths"].items() for method in methods
    }
    routed = {
        (route.path_format, method.lower())
        for route in known
        for method in route.methods - {"HEAD"}
        # gRPC methods are described by their .proto files instead.
        if not route.path.startswith(("/coterie.", "/grpc."))
    }
    assert operations == routed
    ids = [each["operationId"] for path in document["paths"].values() for each in path.values()]
    assert len(set(ids)) == len(ids)
    assert all(each["summary"] for path in document["paths"].values() for each in path.values())
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            kind, content = next(iter(operation["responses"]["200"]["content"].items()))
            assert kind != "*/*" or path == "/dashboard/{file}", path
            assert content["schema"] or kind != "application/json", (method, path)
    members = document["paths"]["/v1/members"]["get"]["responses"]["200"]["content"]
    item_schema = members["application/json"]["schema"]["properties"]["members"]["items"]
    assert item_schema == {"$ref": "#/components/schemas/Member"}
    assert "rtt" in document["components"]["schemas"]["Member"]["properties"]


@pytest.mark.parametrize(
    ("paths", "phases"),
    [
        ("^/v1/flags/.name.$", "coverage"),
        pytest.param(".", "coverage,fuzzing", marks=[pytest.mark.long, pytest.mark.timeout(1200)]),
    ],
)
def test_agent_conforms_to_openapi_document(agent, tmp_path, paths, phases):
    """Schemathesis checks for conforming responses, server errors and accepted invalid input."""
    checks = (
        "not_a_server_error,status_code_conformance,content_type_conformance,"
        "response_schema_conformance,negative_data_rejection,unsupported_method,"
        "allow_header_conformance"
    )
    line = (
        f"run {agent.http}/openapi.json --phases {phases} --checks {checks} --seed 7"
        " --max-examples 20 --request-timeout 10 --no-color"
    )
    # A write with too few acks returns 503, and a short timeout keeps that fast. Watch streams
    # never end, so they are disabled. Preconditions are evaluated before the body, so an invalid
    # body can get a 412.
    rejections = [400, 401, 403, 404, 405, 406, 409, 412, 415, 422, 428, 429, 503]
    config = f"""
        parameters = {{ "query.timeout" = "1ms", "query.watch" = "false" }}
        [checks]
        not_a_server_error.expected-statuses = ["2xx", "4xx", "503"]
        negative_data_rejection.expected-statuses = {[*map(str, rejections)]}
    """
    (tmp_path / "schemathesis.toml").write_text(config)
    done = subprocess.run(
        [
            os.path.join(os.path.dirname(sys.executable), "schemathesis"), *line.split(),
            "--include-path-regex", paths, "--exclude-path-regex", EXCLUDED_PATHS,
        ],
        cwd=tmp_path, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout
    assert http_request(agent, "GET", "/healthz")[0] == 200
