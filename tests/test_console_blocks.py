"""Runs the console blocks of the manual in a shell, and compares the output that they show.

The blocks under one heading form a session. Each session has its own directory and network
namespace, so its commands can use the default ports. A new block runs unless `NOT_RUN` lists it.
"""

import os
import re
import shlex
import signal
import subprocess
import time
from collections import defaultdict

import pytest

from tests.manual import ROOT, blocks
from tests.namespaces import UNSHARE, networks
from tests.packages import need_packages, packages_of
from tests.waiting import until

NOT_RUN = {
    ("README.md", "make demo"): "needs make, and runs this test suite",
    ("agents.md", "systemctl"): "needs root and systemd",
    ("backups.md", "$ coterie"): "has its own test, which also causes each accident",
    ("benchmarks.md", "coterie bench"): "takes between three minutes and an hour",
    ("failure-detection.md", "coterie bench"): "takes several minutes",
    ("caches.md", "--application shop caches"): "needs a web application",
    ("coordination.md", "$ celery"): "needs Celery and a broker",
    ("first-cluster.md", "pip install"): "needs a package index",
    ("grpc.md", "$ protoc"): "needs protoc",
    ("kubernetes.md", "$ docker"): "needs Docker",
    ("kubernetes.md", "$ kubectl"): "needs Kubernetes",
    ("production.md", "$ uvicorn"): "needs uvicorn and three hosts",
    ("production.md", "--application shop wait"): "needs a web application with six workers",
    ("service-discovery.md", "nginx -s reload"): "needs nginx",
    ("sessions.md", "$ gunicorn"): "needs gunicorn and a Django project",
    ("simulation-test.md", "$ pytest"): "needs pytest; test_docs.py runs the page's test",
    ("upgrades.md", "$ kubectl"): "needs Kubernetes",
}
"""The reasons why blocks cannot run here, by page and by a text in the block."""

AGENT = "coterie agent --data-dir :memory:"

SINGLE_SESSION_PAGES = {"agents-and-partitions.md"}


def cluster(*names, options=""):
    """Return the commands that start agents with the HTTP ports 7848, 7858 and so on."""
    agents = [
        f"{AGENT} --name {name} --bind 127.0.0.1:{7847 + 10 * index}"
        f" --http 127.0.0.1:{7848 + 10 * index} --join 127.0.0.1:7847 {options}"
        for index, name in enumerate(names)
    ]
    return [*agents, f"coterie wait --for members={len(names)}"]


def script(name):
    return f"echo '#!/bin/sh' > {name} && chmod +x {name}"


SECRET = "coterie keygen > secret && chmod 600 secret"
SETTINGS = next(text for where, text in blocks("toml") if "guide/agents.md" in where)

SETUP = {
    "--config agent.toml": [
        "for host in 5 6 7; do ip address add 10.0.0.$host dev lo; done",
        f"echo {shlex.quote(SETTINGS)} > agent.toml",
        "mkdir -p /var/log/coterie",
        SECRET,
    ],
    "coterie jobs list": [AGENT, "coterie wait --for ready"],
    "coterie owner nightly": [AGENT, script("nightly.sh")],
    "coterie lead nightly": [AGENT, script("report.sh")],
    "./deploy.sh": [script("deploy.sh")],
    "--http-cert server.pem": [
        (
            "openssl req -x509 -newkey ed25519 -nodes -keyout server.key -out server.pem"
            " -subj /CN=agent -addext subjectAltName=IP:127.0.0.1"
        ),
        "cp server.pem ca.pem",
        "coterie token new --name client --scope admin 2>&1 >> tokens | tail -n 1 > ops.token",
    ],
    "coterie keys add": [SECRET, *cluster("a", "b", "c", options="--secret-file secret")],
    "coterie expel db-3": [
        SECRET,
        "ip address add 10.0.0.1 dev lo && ip address add 10.0.0.3 dev lo",
        f"{AGENT} --name worker-1 --bind 10.0.0.1 --secret-file secret",
        (
            f"{AGENT} --name db-3 --bind 10.0.0.3 --secret-file secret"
            " --http 127.0.0.1:7858 --join 10.0.0.1"
        ),
        "coterie wait --for members=2",
    ],
    "coterie audit verify": [
        f"{AGENT} --audit audit.log",
        "coterie counter increment visits && mv audit.log audit.log.2",
        "coterie counter increment visits && mv audit.log audit.log.1",
        "coterie counter increment visits && gzip audit.log.2",
    ],
    "--dns --consul": [SECRET],
    "coterie force-leave web-3": [
        *cluster("web-1", "web-3", "web-4"),
        "kill -KILL $(jobs -p | tail -n 2)",
        "coterie wait --for state:web-3=failed && coterie wait --for state:web-4=failed",
    ],
    "map update prices": [AGENT, f"{AGENT} --bind 127.0.0.1:7857 --http 127.0.0.1:7858"],
    "/v1/ormaps/carts": [AGENT],
    "examples/scenarios": [f"ln -s {shlex.quote(str(ROOT / 'examples'))} ."],
}
"""The commands that provide what a page assumes, by a text in the session."""

REPLACEMENTS = {"/var/": "var/", "db-1": "127.0.0.1", "--seeds 0:200": "--seeds 2:3"}
"""Keeps the commands within their directory and their namespace, and makes them quick."""

VARIABLE_OUTPUT = re.compile(
    r"""
    \b[0-9a-f]{8,64}\b                 # the ID of a key, or a hash
    | \d{4}-\d\d-\d\dT[\d:.]+Z         # a timestamp
    | (?:\d+\.\d\d\s){3}\d+/\d+\s\d+   # the load average
    | (?<=records\s1\sto\s)\d+         # the length of an audit log
    """,
    re.VERBOSE,
)

EVENTUAL_READ = re.compile(r"coterie [^|]*\b(get|list|show)\b[^|]*|curl \S+")
"""Matches the commands that are repeated until an earlier write has arrived."""


def page_of(where):
    return ROOT / where.partition(":")[0]


def exclusions(where, block):
    return {(page, text) for page, text in NOT_RUN if page == page_of(where).name and text in block}


def find_sessions():
    """Return the text of each session, by page and heading."""
    sessions = defaultdict(str)
    for where, block in blocks("console"):
        if exclusions(where, block):
            continue
        name, _, line = where.partition(":")
        page = page_of(where)
        if page.name not in SINGLE_SESSION_PAGES:
            before = page.read_text("utf-8").splitlines()[: int(line)]
            headings = [text for text in before if text.startswith("#")]
            name += "#" + "-".join(headings[-1].lower().split()[1:])
        sessions[name] += block
    return sessions


SESSIONS = find_sessions()


def normalize(output):
    return [line.split() for line in VARIABLE_OUTPUT.sub("…", output).splitlines()]


class Shell:
    """Sends commands to a running bash."""

    def __init__(self, process, directory):
        self._process = process
        self._directory = directory
        self._agents = 0

    def check(self, command, shown=""):
        """Run `command`, and check its exit status, and its output if any is `shown`."""
        for old, new in REPLACEMENTS.items():
            command = command.replace(old, new)
        if command.startswith("coterie agent"):
            self._start_agent(command)
            return
        # A replay with a canary shows how a failure looks.
        expected_status = 1 if re.search("sim replay .*--canary", command) else 0
        deadline = time.monotonic() + (20 if EVENTUAL_READ.fullmatch(command) else 0)
        while True:
            status, output = self._run(command)
            if status == expected_status and (not shown or normalize(output) == normalize(shown)):
                return
            if time.monotonic() >= deadline:
                pytest.fail(f"`{command}` exited with {status}:\n{output}\nexpected:\n{shown}")

    def _run(self, command):
        line = f"eval {shlex.quote(command)} < /dev/null > output 2>&1; echo $?"
        print(line, file=self._process.stdin, flush=True)
        status = int(self._process.stdout.readline())
        return status, (self._directory / "output").read_text("utf-8")

    def _start_agent(self, command):
        """Run `command` in the background, as if in another terminal, until it has started."""
        self._agents += 1
        log = self._directory / f"agent-{self._agents}.log"
        log.touch()
        self._run(f"eval exec {shlex.quote(command)} > {log.name} 2>&1 &")

        def has_started():
            status, _ = self._run("kill -0 $!")
            assert status == 0, f"`{command}` has exited:\n{log.read_text('utf-8')}"
            return "ready:" in log.read_text("utf-8")

        until(has_started)


@pytest.fixture
def shell(tmp_path, pytestconfig):
    need_packages(pytestconfig, *packages_of("agent"))
    # On a terminal, curl shows no progress meter.
    (tmp_path / ".curlrc").write_text("silent\nshow-error\nfail\n")
    with subprocess.Popen(
        [*UNSHARE, "bash", "-o", "pipefail"],
        cwd=tmp_path,
        env={"PATH": os.environ["PATH"], "HOME": str(tmp_path)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            shell = Shell(process, tmp_path)
            shell.check("ip link set lo up")
            yield shell
        finally:
            os.killpg(process.pid, signal.SIGKILL)


@networks
@pytest.mark.needs("curl", "openssl")
@pytest.mark.parametrize("name", SESSIONS)
def test_console_session_prints_the_output_shown(name, shell):
    session = SESSIONS[name].replace("\\\n", "")
    for text, commands in SETUP.items():
        if text in session:
            for command in commands:
                shell.check(command)
    start, *steps = re.split(r"^\$ ", session, flags=re.MULTILINE)
    assert not start, "a console block must start with the prompt `$ `"
    for step in steps:
        command, _, shown = step.partition("\n")
        shell.check(command, shown)


def test_every_exclusion_and_setup_applies_to_a_block():
    used = {key for where, block in blocks("console") for key in exclusions(where, block)}
    assert used == set(NOT_RUN)
    assert not [text for text in SETUP if text not in "".join(SESSIONS.values())]
