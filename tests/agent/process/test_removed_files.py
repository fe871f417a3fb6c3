"""Tests that a running agent keeps working after a package upgrade removes its files."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from http.client import HTTPConnection
from pathlib import Path

import dns.message
import dns.query
import grpc
import pytest
import trio

import coterie
from coterie.agent.access.tokens import generate_token
from coterie.agent.grpc.stubs import Stub
from coterie.agent.grpc.values import to_message, v1
from tests.waiting import until

DEPENDENCIES = (
    "trio attr attrs outcome sortedcontainers idna sniffio nacl cffi _cffi_backend msgpack"
    " starlette anyio typing_extensions httptools h11 h2 hpack hyperframe google dns"
).split()

START = "import sys; sys.path.insert(0, sys.argv[1]); del sys.argv[1]; from coterie.__main__ import"


@pytest.fixture
def installed(tmp_path):
    """Return a directory with a copy of coterie and all packages that an agent needs."""
    directory = tmp_path / "installed"
    unused = shutil.ignore_patterns("sim", "bench", "README.md")
    shutil.copytree(Path(coterie.__file__).parent, directory / "coterie", ignore=unused)
    packages = Path(trio.__file__).parents[1]
    for name in DEPENDENCIES:
        for path in (*packages.glob(name), *packages.glob(f"{name}.*")):
            (shutil.copytree if path.is_dir() else shutil.copy2)(path, directory / path.name)
    return directory


def test_agent_serves_all_interfaces_after_its_files_are_removed(installed, tmp_path):
    secret, token = generate_token("admin")
    (tmp_path / "tokens").write_text(token.line())
    command = [sys.executable, "-S", "-P", "-c", f"{START} main; sys.exit(main())", installed]
    command += ["agent", "--dev", "--http-tokens", tmp_path / "tokens"]
    for interface in ("http", "dns", "consul"):
        command += [f"--{interface}", "127.0.0.1:0"]
    log, environment = tmp_path / "log", {"PATH": os.environ["PATH"]}
    with (
        log.open("wb") as file,
        subprocess.Popen(list(map(str, command)), stderr=file, env=environment) as agent,
    ):
        try:
            until(lambda: "/readyz is 200" in log.read_text() or agent.poll() is not None)
            shutil.rmtree(installed)
            exercise_all_interfaces(log.read_text(), secret)
            agent.send_signal(signal.SIGTERM)
            assert agent.wait(20) == 0
        finally:
            agent.kill()
    assert "Error" not in log.read_text()


def exercise_all_interfaces(log_text, secret):
    """Send requests to every interface whose address appears in `log_text`."""
    http, dns_address, consul = (
        re.search(pattern, log_text)[1]
        for pattern in (r" http=http://(\S+)", r"serving DNS at (\S+)", r"at http://(\S+)\n")
    )

    def fetch(address, method, path, body=None):
        connection = HTTPConnection(address, timeout=20)
        header = {"Authorization": f"Bearer {secret}"}
        connection.request(method, path, None if body is None else json.dumps(body), header)
        response = connection.getresponse()
        text = response.read().decode()
        connection.close()
        return response.status, text

    check = {"tcp": http, "interval": "100ms"}
    assert fetch(http, "PUT", "/v1/services/web/web", {"port": 80, "check": check})[0] == 200
    for path in (
        "/ /dashboard/app.js /dashboard/vendor/preact.mjs /openapi.json /metrics /v1/members"
        " /v1/status /v1/doctor /v1/top /v1/debug /v1/names /v1/services"
    ).split():
        assert fetch(http, "GET", path)[0] == 200, path
    assert "did you mean ttl" in fetch(http, "PUT", "/v1/maps/m/k?tll=1s", 1)[1]

    def is_healthy():
        return len(json.loads(fetch(consul, "GET", "/v1/health/service/web?passing")[1])) == 1

    until(is_healthy)
    assert fetch(consul, "GET", "/v1/catalog/services?filter=web+in+ServiceName")[0] in (200, 400)
    host, port = dns_address.split(":")
    for kind in ("A", "SRV", "TXT", "NS", "SOA", "ANY"):
        question = dns.message.make_query("web.service.consul", kind, use_edns=True)
        assert dns.query.udp(question, host, 20, int(port)).rcode() == 0
    with grpc.insecure_channel(http) as channel:
        stub, metadata = Stub(channel, "coterie.v1.Data"), [("authorization", f"Bearer {secret}")]
        change = v1.Change(name="a", register=to_message("x"))
        stub.Write(v1.WriteRequest(changes=[change]), timeout=20, metadata=metadata)
        (value,) = stub.Get(v1.GetRequest(names=["a"]), timeout=20, metadata=metadata).values
        assert value.name == "a"
