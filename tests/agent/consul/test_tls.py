"""Consul's interface over HTTPS, and without it for programs of the same machine."""

import ssl

import pytest
import trio

from coterie.agent.access import tokens
from tests.agent.certificates import authority, signed
from tests.agent.discovery.listeners import doors, parked, until
from tests.agent.http.elsewhere import ADDRESSES, from_outside
from tests.node.test_udp import networks


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """An authority, and a folder for what it signs."""
    return authority(tmp_path_factory.mktemp("certificates"))


async def secured(agent, made, client=None):
    """A connection with TLS."""
    context = ssl.create_default_context(cafile=made.cert)
    if client is not None:
        context.load_cert_chain(client.cert, client.key)
    return await trio.open_ssl_over_tcp_stream(
        *agent.consul, https_compatible=True, ssl_context=context
    )


async def test_clients_wait_for_changes_over_https_as_they_do_without(made):
    server = signed(made, "server")
    async with (
        doors(http_cert=server.cert, http_key=server.key) as agent,
        await secured(agent, made) as stream,
    ):
        first = await agent.ask_on(stream, "GET", "catalog/services")
        answers = []

        async def wait():
            question = f"catalog/services?index={first.index}&wait=1m"
            answers.append((await agent.ask_on(stream, "GET", question)).value)

        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait)
                await until(parked)
                await agent.put("agent/service/register", {"Name": "web"})  # without TLS
        assert answers == [{"web": []}]
        place = f"127.0.0.1:{agent.consul.port}"
        page = {"Origin": f"https://{place}", "Host": place}
        assert (await agent.ask_on(stream, "GET", "kv/?keys", "", page)).status == 200


async def test_a_client_that_waits_over_https_may_go_or_ask_again(made):
    server = signed(made, "server")
    async with doors(http_cert=server.cert, http_key=server.key) as agent:
        stream = await secured(agent, made)
        index = (await agent.ask_on(stream, "GET", "catalog/services")).index
        asked = f"catalog/services?index={index}&wait=50ms", "catalog/datacenters"
        for path in asked:
            await stream.send_all(f"GET /v1/{path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        data = b""
        with trio.fail_after(10):
            while not data.endswith(b'["dc1"]'):
                data += await stream.receive_some()
        long = f"GET /v1/catalog/services?index={index} HTTP/1.1\r\nHost: localhost\r\n\r\n"
        await stream.send_all(long.encode())
        await until(parked)
        await stream.aclose()

        async def gone():
            return not await parked()

        await until(gone)


async def test_where_clients_need_a_certificate_all_speak_https(made):
    server, client = signed(made, "server"), signed(made, "client", host="DNS:client")
    settings = {"http_cert": server.cert, "http_key": server.key, "http_client_ca": made.cert}
    async with doors(**settings) as agent:
        reply = await agent.ask("GET", "catalog/services")
        assert (reply.status, b"CONSUL_HTTP_SSL" in reply.body) == (400, True)
        async with await secured(agent, made, client) as stream:
            assert (await agent.ask_on(stream, "GET", "catalog/services")).value == {}
        async with await secured(agent, made) as stream:
            with pytest.raises(trio.BrokenResourceError):
                await agent.ask_on(stream, "GET", "catalog/services")


@networks
def test_other_machines_have_to_speak_https(made, tmp_path):
    server = signed(made, "server", host=f"IP:{ADDRESSES[0]}")
    text, token = tokens.new("read")
    (tmp_path / "tokens").write_text(token.line())
    options = ["--consul", "0.0.0.0:8500", "--http-tokens", str(tmp_path / "tokens")]
    options += ["--http-cert", str(server.cert), "--http-key", str(server.key)]
    place = f"{ADDRESSES[0]}:8500/v1/status/leader"
    ask = [
        "curl",
        "-H",
        f"X-Consul-Token: {text}",
        "-sS",
        "--noproxy",
        "*",
        "--max-time",
        "20",
        "--cacert",
        str(made.cert),
    ]
    plain, secure = from_outside(options, [[*ask, f"http://{place}"], [*ask, f"https://{place}"]])
    assert "speaks HTTPS" in plain
    assert secure.startswith('"127.0.0.1:')
