"""Tests of the Consul API over HTTPS, and of plaintext access from loopback."""

import ssl

import pytest
import trio

from coterie.agent.access import tokens
from tests.agent.access.certificates import make_cert
from tests.agent.http.elsewhere import ADDRESSES, run_outside_agent_network
from tests.agent.listeners import count_blocked_queries, discovery_agent
from tests.namespaces import networks
from tests.waiting import eventually

pytestmark = [pytest.mark.usefixtures("agent_packages"), pytest.mark.needs_packages("dnspython")]


async def connect_tls(agent, issuer, client=None):
    """Open a TLS connection to the agent, optionally with a `client` certificate."""
    context = ssl.create_default_context(cafile=issuer.cert)
    if client is not None:
        context.load_cert_chain(client.cert, client.key)
    return await trio.open_ssl_over_tcp_stream(
        *agent.consul, https_compatible=True, ssl_context=context
    )


async def test_blocking_query_works_over_https(issuer):
    server = make_cert(issuer, "server")
    async with (
        discovery_agent(http_cert=server.cert, http_key=server.key) as agent,
        await connect_tls(agent, issuer) as stream,
    ):
        first = await agent.request_on(stream, "GET", "catalog/services")
        answers = []

        async def wait():
            target = f"catalog/services?index={first.index}&wait=1m"
            answers.append((await agent.request_on(stream, "GET", target)).value)

        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait)
                await eventually(count_blocked_queries)
                # This request uses plaintext, which loopback clients may do.
                await agent.put("agent/service/register", {"Name": "web"})
        assert answers == [{"web": []}]
        address = f"127.0.0.1:{agent.consul.port}"
        page = {"Origin": f"https://{address}", "Host": address}
        assert (await agent.request_on(stream, "GET", "kv/?keys", "", page)).status == 200


async def test_https_blocking_query_handles_pipelining_and_disconnect(issuer):
    server = make_cert(issuer, "server")
    async with discovery_agent(http_cert=server.cert, http_key=server.key) as agent:
        stream = await connect_tls(agent, issuer)
        index = (await agent.request_on(stream, "GET", "catalog/services")).index
        paths = f"catalog/services?index={index}&wait=50ms", "catalog/datacenters"
        for path in paths:
            await stream.send_all(f"GET /v1/{path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        data = b""
        with trio.fail_after(10):
            while not data.endswith(b'["dc1"]'):
                data += await stream.receive_some()
        long = f"GET /v1/catalog/services?index={index} HTTP/1.1\r\nHost: localhost\r\n\r\n"
        await stream.send_all(long.encode())
        await eventually(count_blocked_queries)
        await stream.aclose()

        async def gone():
            return not await count_blocked_queries()

        await eventually(gone)


async def test_mutual_tls_disables_plaintext_on_loopback(issuer):
    server, client = make_cert(issuer, "server"), make_cert(issuer, "client", host="DNS:client")
    settings = {"http_cert": server.cert, "http_key": server.key, "http_client_ca": issuer.cert}
    async with discovery_agent(**settings) as agent:
        reply = await agent.http_request("GET", "catalog/services")
        assert (reply.status, b"CONSUL_HTTP_SSL" in reply.body) == (400, True)
        async with await connect_tls(agent, issuer, client) as stream:
            assert (await agent.request_on(stream, "GET", "catalog/services")).value == {}
        async with await connect_tls(agent, issuer) as stream:
            with pytest.raises(trio.BrokenResourceError):
                await agent.request_on(stream, "GET", "catalog/services")


@networks
def test_remote_clients_must_use_https(issuer, tmp_path):
    server = make_cert(issuer, "server", host=f"IP:{ADDRESSES[0]}")
    text, token = tokens.generate_token("read")
    (tmp_path / "tokens").write_text(token.line())
    options = ["--consul", "0.0.0.0:8500", "--http-tokens", str(tmp_path / "tokens")]
    options += ["--http-cert", str(server.cert), "--http-key", str(server.key)]
    address = f"{ADDRESSES[0]}:8500/v1/status/leader"
    curl = [
        "curl",
        "-H",
        f"X-Consul-Token: {text}",
        "-sS",
        "--noproxy",
        "*",
        "--max-time",
        "20",
        "--cacert",
        str(issuer.cert),
    ]
    plain, secure = run_outside_agent_network(
        options, [[*curl, f"http://{address}"], [*curl, f"https://{address}"]]
    )
    assert "speaks HTTPS" in plain
    assert secure.startswith('"127.0.0.1:')
