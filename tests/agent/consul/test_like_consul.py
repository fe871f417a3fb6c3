"""Differential test that sends the same requests to an agent and to Consul, if installed.

conda-forge has a free release of Consul (1.7.3): `micromamba create -n consul consul`.
"""

import json
import shutil
import subprocess
import time
from contextlib import closing
from http.client import HTTPConnection

import pytest
import trio

from tests.agent.clusters import UNUSED_ADDRESS
from tests.agent.listeners import discovery_agent, get
from tests.ports import reserve_ports

CONSUL = shutil.which("consul")

pytestmark = [
    pytest.mark.long,
    pytest.mark.needs("consul"),
]

WEB = {"Name": "web", "ID": "web/1", "Port": 80, "Tags": ["x"], "Meta": {"a": "b"}}
CHECK = {"TTL": "60s", "Status": "passing"}
ZERO_DURATION_CHECK = {"TCP": UNUSED_ADDRESS, "Interval": "10s", "Timeout": "0s", "TTL": "0s"}

REQUESTS = [
    ("PUT", "agent/service/register", WEB | {"Check": CHECK}),
    ("PUT", "agent/check/pass/service:web/1", None),
    ("PUT", "agent/check/update/service:web/1", {"Status": "warning", "Output": "hot"}),
    ("PUT", "kv/a/b?flags=3", "text"),
    ("PUT", "kv/a/empty", ""),
    ("PUT", "event/fire/deploy", "v1"),
    *(
        ("GET", path, None)
        for path in (
            "agent/self agent/services agent/service/web/1 agent/service/none agent/checks"
            " agent/members agent/health/service/name/web agent/health/service/id/web/1"
            " agent/health/service/name/none agent/health/service/id/none"
            " catalog/services catalog/service/web catalog/service/none catalog/service/"
            " catalog/nodes catalog/node/a catalog/node/none catalog/datacenters"
            " catalog/node-services/none"
            " health/service/web health/service/none health/service/ health/checks/web"
            " health/state/any health/state/none health/node/a health/node/none"
            " health/service/web?passing health/service/web?passing=false"
            " health/service/web?passing= health/service/web?passing=bogus"
            " health/service/web?tag=X health/service/web?tag=none catalog/service/web?tag=X"
            " catalog/service/web?filter=ServiceConnect.Native==false kv/a?recurse&raw"
            " health/service/web?wait=5 kv/a/b?raw=false coordinate/node/none"
            " agent/service/web/1?hash=x agent/service/none?hash=x health/checks/web?tag=none"
            " health/service/web?filter=Checks.Status==warning"
            " health/service/web?filter=Service.Meta.none!=1"
            " health/service/web?filter=Service.Meta.none==1"
            " health/service/web?filter=web%20in%20Service.ID"
            " health/service/web?index=x health/service/web?index=1&wait=x"
            " health/service/web?dc=dc2 health/service/web?stale&consistent"
            " kv/a/b kv/a/empty kv/a/b?raw kv/a/?recurse kv/?keys&separator=/ kv/none"
            " kv/none?keys kv/none?recurse kv/"
            " status/leader status/peers event/list event/list?name=none acl/tokens"
        ).split()
    ),
    ("PUT", "agent/service/maintenance/web/1", None),
    ("PUT", "agent/service/maintenance/web/1?enable=off", None),
    ("PUT", "agent/maintenance?enable=", None),
    ("GET", "health/checks/web", None),
    ("PUT", "agent/service/maintenance/web/1?enable=true&reason=why", None),
    ("GET", "health/checks/web", None),
    ("PUT", "agent/service/maintenance/web/1?enable=false", None),
    ("PUT", "agent/check/register", {"ID": "disk", "Name": "disk", "ServiceID": "web/1"} | CHECK),
    ("PUT", "agent/service/register", WEB | {"Port": 81}),
    ("GET", "health/checks/web", None),
    ("GET", "health/checks/WEB", None),
    ("PUT", "agent/service/register?replace-existing-checks=true", WEB | {"Check": CHECK}),
    ("GET", "health/checks/web", None),
    (
        "PUT",
        "agent/service/register",
        {"Name": "go", "Tags": ["", "x"], "Check": ZERO_DURATION_CHECK},
    ),
    ("PUT", "agent/service/register", {"Name": "all", "Address": "0.0.0.0"}),
    ("GET", "health/checks/go", None),
    ("PUT", "agent/service/register", {"Name": "proxy", "Check": {"AliasService": "web/1"}}),
    ("PUT", "agent/service/register", {"Name": "with", "Check": {"AliasNode": "a"}}),
    ("GET", "health/checks/proxy", None),
    ("PUT", "agent/service/register", {"Port": 1}),
    ("PUT", "agent/check/register", {"Name": "disk", "TTL": "60s"}),
    ("PUT", "agent/check/register", {"Name": "queue", "TTL": "60s", "ServiceID": "web/1"}),
    ("PUT", "agent/check/register", {"TTL": "60s"}),
    ("PUT", "agent/check/pass/disk", None),
    ("PUT", "agent/check/pass/queue", None),
    ("PUT", "agent/maintenance?enable=true", None),
    ("GET", "agent/checks", None),
    ("GET", "health/node/a", None),
    ("GET", "health/state/any", None),
    ("GET", "health/service/web", None),
    ("DELETE", "catalog/services", None),
    ("DELETE", "kv/a?recurse", None),
    ("DELETE", "kv/", None),
    ("PATCH", "kv/a", None),
    ("OPTIONS", "kv/a", None),
]

IGNORED_FIELDS = {
    "DebugConfig", "Revision", "Coord", "ContentHash", "agent", "consul", "raft", "runtime",
    "serf_lan", "serf_wan", "build", "acls", "port", "raft_vsn", "segment", "vsn", "vsn_max",
    "vsn_min", "wan_join_port", "consul-network-segment", "MeshGateway", "Expose",
    "ProtocolMin", "ProtocolMax", "ProtocolCur", "DelegateMin", "DelegateMax", "DelegateCur",
    "Interval", "Timeout", "DeregisterCriticalServiceAfter", "HTTP", "Header", "Method", "Body",
    "TLSSkipVerify", "TCP",
}  # fmt: skip
"""Fields that describe servers or the mesh, and check fields that Consul leaves empty."""


def send_request(port, method, path, body):
    """Return the response's status and decoded body. The body is None unless it is JSON."""
    connection = HTTPConnection("127.0.0.1", port, timeout=10)
    with closing(connection):
        connection.request(method, f"/v1/{path}", body)
        response = connection.getresponse()
        text = response.read()
        is_json = text and response.headers["content-type"] == "application/json"
        return response.status, json.loads(text) if is_json else None


@pytest.fixture
def consul_port():
    http, dns, lan, wan, server = map(str, reserve_ports(5))
    ports = {"http": http, "dns": dns, "serf-lan": lan, "serf-wan": wan, "server": server}
    command = [CONSUL, "agent", "-dev", "-bind=127.0.0.1", "-node=a", "-grpc-port=-1"]
    command += [f"-{name}-port={port}" for name, port in ports.items()]
    command += ["-hcl=disable_update_check=true"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            deadline = time.monotonic() + 30
            while "serfHealth" not in (get(f"http://127.0.0.1:{http}/v1/health/node/a") or ""):
                assert time.monotonic() < deadline
                time.sleep(0.05)
            yield int(http)
        finally:
            process.kill()


def differences(expected, actual, where=""):
    """Yield the paths at which the agent's response lacks a field or differs in shape."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for name in expected.keys() - IGNORED_FIELDS:
            if name in actual:
                yield from differences(expected[name], actual[name], f"{where}.{name}")
            else:
                yield f"{where}.{name}"
    elif isinstance(expected, list) and isinstance(actual, list):
        checks = [
            sorted(row["CheckID"] for row in rows if "CheckID" in row)
            for rows in (expected, actual)
        ]
        if checks[0] != checks[1]:
            yield f"{where}: {checks}"
        elif expected and actual:
            yield from differences(expected[0], actual[0], f"{where}[]")
        elif expected or actual:
            yield where
    elif (expected, actual) == (None, []):
        # Consul may send null for an empty list, whereas the agent always sends [].
        pass
    elif type(expected) is not type(actual):
        yield f"{where}: {expected!r} and {actual!r}"


async def test_responses_match_real_consul(consul_port):
    async with discovery_agent() as agent:
        mismatches = []
        for method, path, body in REQUESTS:
            text = json.dumps(body) if isinstance(body, dict) else body
            responses = [
                await trio.to_thread.run_sync(send_request, port, method, path, text)
                for port in (consul_port, agent.consul.port)
            ]
            (status, expected), (our_status, actual) = responses
            if status != our_status:
                mismatches.append((method, path, *responses))
            elif missing := [*differences(expected, actual)]:
                mismatches.append((method, path, missing))
        assert mismatches == []
