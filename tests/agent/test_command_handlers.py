"""Tests for `--on-query` and `--on-event`, with well-behaved and misbehaving commands."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from threading import Thread

import pytest

from coterie.agent.client import Client
from coterie.agent.command_handlers import MAX_QUERIES_PER_TOPIC, MAX_QUEUED_EVENTS
from tests.waiting import until

pytestmark = pytest.mark.usefixtures("agent_packages")

READY = re.compile(r" ready: name=\S+ gossip=(\S+) http=(\S+)$", re.MULTILINE)

SUBREAPER_WRAPPER = """
import ctypes, os, sys
PR_SET_CHILD_SUBREAPER = 36
ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
os.execv(sys.argv[1], sys.argv[1:])
"""
"""Runs its arguments as a child subreaper, which adopts orphans like PID 1 in a container."""


class Agent:
    """An agent process with its own directory, which holds its log and its commands."""

    def __init__(self, directory, name, *options, wrapper=(), **extra_env):
        self.directory = directory
        command = [sys.executable, "-P", "-m", "coterie.cli.child_agent", "--profile", "local"]
        command += ["--data-dir", ":memory:"]
        command += ["--bind", "127.0.0.1:0", "--http", "127.0.0.1:0", "--name", name, *options]
        environment = {k: v for k, v in os.environ.items() if not k.startswith("COTERIE_")}
        with (directory / "log").open("wb") as log:
            self.process = subprocess.Popen(
                [*wrapper, *command],
                cwd=directory,
                stdin=subprocess.PIPE,
                stderr=log,
                env=environment | extra_env,
            )
        until(lambda: READY.search(self.log))
        self.gossip, self.http = READY.search(self.log).groups()

    def read(self, name):
        """Return the contents of a file in the agent's directory, or "" if the file does not
        exist.
        """
        path = self.directory / name
        return path.read_text() if path.exists() else ""

    @property
    def log(self):
        return self.read("log")

    def query(self, topic, payload=None, timeout=20):
        """Send a query and return the payload of the only response, or None if there is none."""
        body = json.dumps({"topic": topic, "payload": payload, "timeout": timeout})
        with Client(self.http, timeout=timeout + 10) as client:
            answers = client.request("POST", "v1", "query", body=body)["answers"]
        return answers[0]["payload"] if answers else None

    def event(self, topic, *payloads):
        with Client(self.http) as client:
            for payload in payloads:
                body = json.dumps({"topic": topic, "payload": payload})
                client.request("POST", "v1", "broadcast", body=body)

    def close(self):
        self.process.terminate()
        with self.process:
            assert self.process.wait(20) == 0


def write_script(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def is_running(pid):
    """Return whether process `pid` exists and is not a zombie."""
    command = ["ps", "-o", "stat=", "-p", pid]
    state = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    return state.strip()[:1] not in {"", "Z"}


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:

        def start(name, *options, wrapper=()):
            directory = tmp_path / name
            directory.mkdir(exist_ok=True)
            agent = Agent(directory, name, *options, wrapper=wrapper)
            stack.callback(agent.close)
            return agent

        yield start


COMMANDS = {
    "words": """printf '%s|' "a  b" 'c d' e\\ f""",
    "nothing expanded": "echo $HOME * ~",
    "path": "'./with space' 1",
    "lines": r"printf 'one\ntwo\n\n'",
    "silent": "true",
    "environment": "./environment",
    "secret": "sh -c 'echo ${COTERIE_SECRET-none}'",
    "input": "cat",
    "no text": r"printf '\377\001'",
    "full": "head -c 797 /dev/zero",
    "too long": "head -c 798 /dev/zero",
    "long": "seq 100000",
    "fails": "sh -c 'echo inactive; exit 3'",
    "killed": "sh -c 'kill -9 $$'",
    "child": "sh -c 'sleep 60 & echo $!'",
    "missing": "./nowhere",
    "not executable": "./log",
    "no first line": "./bare",
    "load": "echo 1",
    "over": "sh -c 'echo $$ > pid; exec sleep 60'",
    "hang": "sleep 60",
}

EVENTS = {
    "missing": "nonesuch",
    "visit": f"{sys.executable} -m coterie counter increment visits 5",
    "step": "./step",
    "other": "touch other",
    "large": "sh -c 'echo ${COTERIE_PAYLOAD-unset} $(wc -c) > large'",
    "errors": r"""sh -c 'seq 1000 >&2; printf "\033[31mred" >&2; exit 7'""",
}


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    directory = tmp_path_factory.mktemp("agent")
    write_script(directory / "with space", 'echo "$0 $1"')
    names = "$COTERIE_TOPIC $COTERIE_PAYLOAD $COTERIE_ORIGIN $COTERIE_NAME"
    write_script(directory / "environment", f'echo "{names}"')
    write_script(
        directory / "step",
        "mkdir busy || echo two at a time >> received; cat >> received; rmdir busy",
    )
    (directory / "bare").write_text("echo hello\n")
    (directory / "bare").chmod(0o755)
    options = [f"--on-query={topic}={command}" for topic, command in COMMANDS.items()]
    options += [f"--on-event={topic}={command}" for topic, command in EVENTS.items()]
    agent = Agent(directory, "solo", *options, COTERIE_SECRET="hunter2")
    yield agent
    agent.close()


@pytest.mark.parametrize(
    ("topic", "payload", "answer"),
    [
        ("words", None, "a  b|c d|e f|"),
        ("nothing expanded", None, "$HOME * ~"),
        ("path", None, "./with space 1"),
        ("lines", None, "one\ntwo\n"),
        ("silent", None, ""),
        # The command does not read its input.
        ("silent", "x" * 700, ""),
        ("environment", "7 é", "environment 7 é solo solo"),
        ("environment", {"é": [1, None]}, 'environment {"é": [1, null]} solo solo'),
        # An environment variable cannot contain a NUL byte.
        ("environment", "a\0b", "environment  solo solo"),
        ("secret", None, "none"),
        ("input", "a\0b\n\n", "a\0b\n"),
        ("input", None, ""),
        ("input", [1.5, "x"], '[1.5, "x"]'),
        ("no text", None, "\ufffd\x01"),
        ("full", None, "\0" * 797),
        ("fails", None, {"error": "the command ended with status 3", "output": "inactive"}),
        ("killed", None, {"error": "the command was ended by signal 9 (Killed)"}),
        ("missing", None, {"error": "the command cannot be started: No such file or directory"}),
        ("not executable", None, {"error": "the command cannot be started: Permission denied"}),
    ],
)
def test_query_response_is_command_output(agent, topic, payload, answer):
    assert agent.query(topic, payload) == answer


def test_payload_too_large_for_a_variable_arrives_on_standard_input(agent):
    agent.event("large", [None] * 30_000)
    until(lambda: agent.read("large") == "unset 180000\n")


@pytest.mark.parametrize(("topic", "length"), [("too long", 798), ("long", 588895)])
def test_oversized_output_returns_error(agent, topic, length):
    answer = agent.query(topic)
    expected = f"the command printed {length} bytes, and an answer has room for 797"
    assert answer["error"] == expected
    assert len(answer["output"]) > 600
    until(lambda: f"for the query '{topic}' from solo printed {length} bytes" in agent.log)


def test_script_without_shebang_returns_hint(agent):
    assert "#!/bin/sh" in agent.query("no first line")["error"]


def test_background_child_keeps_running_and_does_not_delay_response(agent):
    child = agent.query("child")
    assert is_running(child)
    os.kill(int(child), signal.SIGKILL)


def test_missing_commands_are_logged_at_startup(agent):
    before = agent.log.partition("ready:")[0]
    absent = agent.directory / "nowhere"
    assert f"on_query: the command './nowhere' for 'missing' was not found ({absent})" in before
    assert "on_event: the command 'nonesuch' for 'missing' was not found (PATH=" in before
    assert "on_query: the command './log' for 'not executable' is not executable" in before
    assert before.count("on_query") == 2


def test_commands_can_be_set_in_config_file(start, tmp_path):
    file = tmp_path / "coterie.toml"
    file.write_text("[on_query]\nsum = 'expr 1 + 2'\n[on_event]\ndeploy = 'tee received'\n")
    agent = start("a", f"--config={file}")
    assert agent.query("sum") == "3"
    agent.event("deploy", "now")
    until(lambda: agent.read("received") == "now")


def test_command_can_call_its_agent(agent):
    agent.event("visit", None)
    with Client(agent.http) as client:
        until(lambda: client.get("v1", "names")["names"])
        assert client.get("v1", "counters", "visits")["value"] == 5


def test_queries_and_events_from_other_members_run_commands(start):
    responder = start(
        "responder", "--on-query=who=printenv COTERIE_ORIGIN", "--on-event=deploy=tee -a received"
    )
    requester = start("requester", "--join", responder.gossip)
    until(lambda: requester.query("who") == "requester")
    requester.event("deploy", "one\n", {"two": 2}, None, "\nthree")
    until(lambda: responder.read("received") == 'one\n{"two": 2}\nthree')


def test_events_of_one_topic_run_sequentially_in_order(agent):
    agent.event("step", *(f"{number}\n" for number in range(30)))
    agent.event("other", None)
    until((agent.directory / "other").exists)
    until(lambda: agent.read("received").count("\n") >= 30)
    assert agent.read("received") == "".join(f"{number}\n" for number in range(30))


def test_events_are_dropped_and_counted_when_queue_is_full(start, tmp_path):
    (tmp_path / "a").mkdir()
    os.mkfifo(tmp_path / "a" / "gate")
    agent = start("a", "--on-event=x=sh -c 'cat gate; cat >> received'", "--on-event=go=touch gone")
    agent.event("x", "first\n")
    with (tmp_path / "a" / "gate").open("w"):
        # The first command is now blocked on the FIFO.
        agent.event("x", *["more\n"] * (MAX_QUEUED_EVENTS + 3), "last\n")
        until(lambda: "dropping events on topic 'x': 256 are already queued" in agent.log)
        agent.event("go", None)
        # Events are dispatched in order, so the earlier events have been dropped by now.
        until((tmp_path / "a" / "gone").exists)
        (tmp_path / "a" / "gate").unlink()
        # Replace the FIFO with a regular file, so that later commands do not block.
        (tmp_path / "a" / "gate").touch()
    until(lambda: "dropped 4 events on topic 'x'" in agent.log)
    until(lambda: agent.read("received") == "first\n" + "more\n" * MAX_QUEUED_EVENTS)


def test_hung_command_is_killed_with_its_children_and_blocks_no_other_topic(start, tmp_path):
    (tmp_path / "a").mkdir()
    # The script exits on SIGTERM, but its child ignores the signal and needs SIGKILL.
    stubborn = "sh -c \"trap '' TERM; while :; do sleep 60; done\" & echo $! > child; wait"
    write_script(tmp_path / "a" / "hang", stubborn)
    agent = start("a", "--on-query=hang=./hang", "--on-query=load=echo 1", "--command-timeout=3")
    query_thread = Thread(target=lambda: answers.append(agent.query("hang")))
    answers = []
    query_thread.start()
    until(lambda: agent.read("child"))
    assert agent.query("load") == "1"
    query_thread.join()
    assert answers == [{"error": "the command was ended after 3 s"}]
    until(lambda: not is_running(agent.read("child").strip()))
    until(
        lambda: "the command `./hang` for the query 'hang' from a was ended after 3 s" in agent.log
    )


@pytest.mark.skipif(sys.platform != "linux", reason="child subreapers require Linux")
def test_agent_as_pid_1_reaps_children_of_killed_commands(start):
    pipeline = "--on-query=hang=sh -c 'sleep 60 | sleep 61'"
    agent = start(
        "a", pipeline, "--command-timeout=0.5", wrapper=[sys.executable, "-c", SUBREAPER_WRAPPER]
    )
    assert agent.query("hang") == {"error": "the command was ended after 0.5 s"}
    command = ["ps", "-o", "args=", "--ppid", str(agent.process.pid)]
    assert subprocess.run(command, capture_output=True, text=True, check=False).stdout == ""


def test_command_is_terminated_when_query_times_out(agent):
    assert agent.query("over", timeout=1) is None
    until(lambda: not is_running(agent.read("pid").strip()))
    until(lambda: "was ended, because the query is over" in agent.log)


def test_unbounded_output_does_not_block_agent(start):
    agent = start("a", "--on-query=flood=yes", "--on-query=load=echo 1", "--on-event=flood=yes")
    agent.event("flood", None)
    query_thread = Thread(target=agent.query, args=("flood", None, 1))
    query_thread.start()
    while query_thread.is_alive():
        assert agent.query("load") == "1"
    with Client(agent.http) as client:
        assert client.get("v1", "members")["members"][0]["state"] == "alive"


def test_query_over_limit_is_declined_immediately(agent):
    answers = []

    def send_query():
        answers.append(agent.query("hang", timeout=5))

    threads = [Thread(target=send_query) for _ in range(MAX_QUERIES_PER_TOPIC + 1)]
    for thread in threads:
        thread.start()
    until(lambda: answers)
    assert answers == [{"error": "declined: too many queries are pending"}]
    assert agent.query("load") == "1"
    for thread in threads:
        thread.join()
    assert answers[1:] == [None] * MAX_QUERIES_PER_TOPIC
    assert agent.log.count("declining queries on topic 'hang'") == 1


def test_log_contains_escaped_tail_of_stderr(agent):
    agent.event("errors", None)
    until(lambda: "ended with status 7: " in agent.log)
    line = next(line for line in agent.log.splitlines() if "status 7" in line)
    assert line.endswith(r"\n999\n1000\n\x1b[31mred")
    assert len(line) < 1000


@pytest.mark.parametrize("trap", ["", "trap '' TERM; "])
def test_shutdown_terminates_running_commands(start, tmp_path, trap):
    (tmp_path / "a").mkdir()
    write_script(tmp_path / "a" / "hang", f"{trap}echo $$ >> pids; while :; do sleep 0.1; done")
    agent = start("a", "--on-event=x=./hang", "--on-query=x=./hang")
    agent.event("x", None, "never runs")
    query_thread = Thread(target=agent.query, args=("x",))
    query_thread.start()
    until(lambda: agent.read("pids").count("\n") == 2)
    agent.process.terminate()
    assert agent.process.wait(20) == 0
    query_thread.join()
    pids = agent.read("pids").split()
    assert [is_running(pid) for pid in pids] == [False, False]
