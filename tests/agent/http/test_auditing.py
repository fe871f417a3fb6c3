"""End-to-end tests of the audit log: recording changes, searching and erasure."""

import getpass
import json
import os
import sys

import grpc
import pytest
import trio

from coterie.agent.auditing.inspection import latest_records
from coterie.agent.auditing.log import get_audit_log
from coterie.agent.client import AgentProblemError, Client
from tests.agent.grpc.calling import fails, with_agent
from tests.agent.http.served import served
from tests.agent.listeners import discovery_agent


async def test_http_changes_are_audited_and_unsearchable_after_erasure(tmp_path):
    log, address = tmp_path / "audit.log", f"unix:{tmp_path}/socket"

    def use(agent):
        agent.request("PUT", "v1", "maps", "carts", "ann", body="1")
        agent.request("PUT", "v1", "maps", "users", "ann", body="1")
        with pytest.raises(AgentProblemError):
            agent.request("POST", "v1", "counters", "carts", body='{"increment": 1}')
        records = agent.get("v1", "audit", name="carts")["records"]
        assert [record["result"] for record in records] == ["200", "409"]
        users = getpass.getuser() if os.getuid() else "root"
        assert records[0]["who"] == (f"user {users}" if sys.platform == "linux" else "local")
        agent.request("POST", "v1", "erase", body='{"name": "carts"}')
        with pytest.raises(AgentProblemError, match="erased"):
            agent.get("v1", "audit", name="carts")
        agent.request("POST", "v1", "erase", body='{"name": "us", "prefix": true}')
        with pytest.raises(AgentProblemError, match="erased"):
            agent.get("v1", "audit", name="users")
        assert agent.get("v1", "audit")["last"]["number"] == 5

    try:
        async with served(http=f"127.0.0.1:0,{address}", audit=log):
            with Client(address) as agent:
                await trio.to_thread.run_sync(use, agent)
    finally:
        get_audit_log(log).close()


async def test_prefix_erasure_keeps_the_records_of_unrelated_names(tmp_path):
    log = tmp_path / "audit.log"

    def use(agent):
        agent.request("PUT", "v1", "sharded", "accounts", "ann", body="1")
        agent.request("PUT", "v1", "services", "web", "web-1", body='{"port": 80}')
        agent.request("DELETE", "v1", "services", "web", "web-1")
        for topic in ("deploys", "tmp/both"):
            agent.request("POST", "v1", "broadcast", body=json.dumps({"topic": topic}))
        for name in ("tmp/dropped", "tmp/both"):
            agent.request("PUT", "v1", "maps", name, "ann", body="1")
            agent.request("DELETE", "v1", "names", name)
        agent.request("PUT", "v1", "sharded", "tmp/sharded", "ann", body="1")

        agent.request("POST", "v1", "erase", body='{"name": "tmp/", "prefix": true}')
        for name in ("accounts", "web", "deploys"):
            assert agent.get("v1", "audit", name=name)["records"]
        for name in ("tmp/dropped", "tmp/both", "tmp/sharded"):
            with pytest.raises(AgentProblemError, match="erased"):
                agent.get("v1", "audit", name=name)

    try:
        async with served(audit=log) as address:
            with Client(f"http://{address}") as agent:
                await trio.to_thread.run_sync(use, agent)
    finally:
        get_audit_log(log).close()


async def test_grpc_and_consul_changes_are_audited(tmp_path):
    log = tmp_path / "audit.log"

    def call(agent):
        agent.write(name="visits", counter={"increment": 1})
        agent.get("visits")
        with fails(grpc.StatusCode.FAILED_PRECONDITION):
            agent.write(name="visits", flag=True)

    try:
        await with_agent(call, audit=log)
        async with discovery_agent(audit=log) as agent:
            await agent.put("kv/ann", "1")
            await agent.get("kv/ann")
            await agent.put("agent/service/register", {"Name": "web"})
            await agent.put("agent/check/register", {"Name": "disk", "TTL": "1m"})
            await agent.put("agent/check/pass/disk")
        records = latest_records([log], None, None, 9)
        assert [(each["via"], each["do"], each["result"]) for each in records] == [
            ("grpc", "write", "OK"),
            ("grpc", "write", "FAILED_PRECONDITION"),
            ("consul", "put kv", "200"),
            ("consul", "put agent/service/register", "200"),
            ("consul", "put agent/check/register", "200"),
            ("consul", "put agent/check/pass", "200"),
        ]
        assert latest_records([log], "visits", None, 9) == records[:2]
        assert latest_records([log], "consul.kv", None, 9) == records[2:3]
        assert latest_records([log], "web", None, 9) == records[3:4]
        assert latest_records([log], "disk", None, 9) == records[5:]
        await get_audit_log(log).forget("", prefix=True)
        assert latest_records([log], "web", None, 9) == records[3:4]
        for name in ("visits", "consul.kv"):
            with pytest.raises(LookupError):
                latest_records([log], name, None, 9)
    finally:
        get_audit_log(log).close()


async def test_dry_run_is_not_recorded_as_a_write(tmp_path):
    log = tmp_path / "audit.log"

    def use(agent):
        for dry_run in "true", "false":
            agent.request("PUT", "v1", "maps", "m", body="{}", query={"dry_run": dry_run})
        records = agent.get("v1", "audit")["records"]
        assert [record["do"] for record in records] == ["dry-run put", "put"]

    try:
        async with served(audit=log) as address:
            with Client(f"http://{address}") as agent:
                await trio.to_thread.run_sync(use, agent)
    finally:
        get_audit_log(log).close()
