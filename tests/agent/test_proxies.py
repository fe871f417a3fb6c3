"""The command line works behind an nginx with default settings, and reports its errors."""

import json
import socket
import subprocess
from contextlib import contextmanager, suppress

import pytest

from tests.agent.mock_servers import serve_once, url
from tests.cli.running import run_failing, run_ok
from tests.ports import reserve_port
from tests.waiting import until

pytestmark = pytest.mark.needs("nginx")

CONFIGURATION = """
daemon off; master_process off; pid {directory}/pid; error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path {directory}/bodies;
    proxy_temp_path {directory}/responses;
    server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass {upstream}; }} }}
}}
"""


def is_listening(port):
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
        return True
    return False


@contextmanager
def nginx(directory, upstream):
    """Run nginx in front of `upstream`, and yield the options that select it."""
    port = reserve_port()
    file = directory / "nginx.conf"
    file.write_text(CONFIGURATION.format(directory=directory, port=port, upstream=upstream))
    with subprocess.Popen(["nginx", "-e", "stderr", "-p", directory, "-c", file]) as proxy:
        try:
            until(lambda: is_listening(port))
            yield "--agent", f"127.0.0.1:{port}", "--timeout", "30"
        finally:
            proxy.terminate()


def test_import_stays_below_the_body_limit(agent, capsys, tmp_path):
    entries = {str(number): "é" * 400 for number in range(2000)}
    file = tmp_path / "entries.json"
    file.write_text(json.dumps(entries))
    with nginx(tmp_path, agent.http) as options:
        run_ok(capsys, *options, "map", "update", "imported", "--file", str(file))
        content = run_ok(capsys, *options, "map", "get", "imported", "-o", "json")
        assert json.loads(content) == {"value": entries}
        error = run_failing(capsys, 3, *options, "register", "set", "one", "--file", str(file))
        assert "HTTP status 413" in error


def test_write_whose_response_is_lost_has_an_unknown_outcome(capsys, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as upstream:
        thread = serve_once(upstream, b"")
        with nginx(tmp_path, url(upstream)) as options:
            error = run_failing(capsys, 3, *options, "counter", "increment", "sold")
        thread.join()
    assert "is unknown (a proxy responded with HTTP status 502)" in error
