"""Agents that answer queries and events with commands: good ones, and all kinds of bad ones."""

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
from coterie.agent.command_handlers import EVENTS_MAX, QUERIES_MAX
from tests.node.waiting import until

READY = re.compile(r" ready: name=\S+ gossip=(\S+) http=(\S+)$", re.MULTILINE)

LIKE_PROCESS_1 = """
import ctypes, os, sys
PR_SET_CHILD_SUBREAPER = 36
ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
os.execv(sys.argv[1], sys.argv[1:])
"""
"""Makes the program that follows the parent of the children that its own children leave behind."""


class Agent:
    """An agent process in a folder of its own, which has its log and its commands."""

    def __init__(self, folder, name, *options, within=(), **more):
        self.folder = folder
        command = [sys.executable, "-P", "-m", "coterie.cli.child_agent", "--profile", "local"]
        command += ["--bind", "127.0.0.1:0", "--http", "127.0.0.1:0", "--name", name, *options]
        environment = {k: v for k, v in os.environ.items() if not k.startswith("COTERIE_")}
        with (folder / "log").open("wb") as log:
            self.process = subprocess.Popen(
                [*within, *command],
                cwd=folder,
                stdin=subprocess.PIPE,
                stderr=log,
                env=environment | more,
            )
        until(lambda: READY.search(self.log))
        self.gossip, self.http = READY.search(self.log).groups()

    def read(self, name):
        """A file of its folder; empty while there is none."""
        path = self.folder / name
        return path.read_text() if path.exists() else ""

    @property
    def log(self):
        return self.read("log")

    def query(self, topic, payload=None, timeout=20):
        """The only answer, or None."""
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


def script(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def runs(pid):
    """Whether a process runs; one that has ended may wait for its parent."""
    command = ["ps", "-o", "stat=", "-p", pid]
    state = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    return state.strip()[:1] not in {"", "Z"}


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:

        def start(name, *options, within=()):
            folder = tmp_path / name
            folder.mkdir(exist_ok=True)
            agent = Agent(folder, name, *options, within=within)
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
    "errors": r"""sh -c 'seq 1000 >&2; printf "\033[31mred" >&2; exit 7'""",
}


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    folder = tmp_path_factory.mktemp("agent")
    script(folder / "with space", 'echo "$0 $1"')
    names = "$COTERIE_TOPIC $COTERIE_PAYLOAD $COTERIE_ORIGIN $COTERIE_NAME"
    script(folder / "environment", f'echo "{names}"')
    script(folder / "step", "mkdir busy || echo two at a time >> told; cat >> told; rmdir busy")
    (folder / "bare").write_text("echo hello\n")
    (folder / "bare").chmod(0o755)
    options = [f"--on-query={topic}={command}" for topic, command in COMMANDS.items()]
    options += [f"--on-event={topic}={command}" for topic, command in EVENTS.items()]
    agent = Agent(folder, "solo", *options, COTERIE_SECRET="hunter2")
    yield agent
    agent.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topic", "payload", "answer"),
    [
        ("words", None, "a  b|c d|e f|"),
        ("nothing expanded", None, "$HOME * ~"),
        ("path", None, "./with space 1"),
        ("lines", None, "one\ntwo\n"),
        ("silent", None, ""),
        ("silent", "x" * 700, ""),  # it does not read its input
        ("environment", "7 é", "environment 7 é solo solo"),
        ("environment", {"é": [1, None]}, 'environment {"é": [1, null]} solo solo'),
        ("environment", "a\0b", "environment  solo solo"),  # no environment can have it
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
def test_the_answer_is_what_the_command_prints(agent, topic, payload, answer):
    assert agent.query(topic, payload) == answer


@pytest.mark.slow
@pytest.mark.parametrize(("topic", "length"), [("too long", 798), ("long", 588895)])
def test_an_answer_that_is_too_long_says_so(agent, topic, length):
    answer = agent.query(topic)
    expected = f"the command printed {length} bytes, and an answer has room for 797"
    assert answer["error"] == expected
    assert len(answer["output"]) > 600
    until(lambda: f"for the query '{topic}' of solo printed {length} bytes" in agent.log)


@pytest.mark.slow
def test_a_script_without_a_first_line_is_told_what_it_needs(agent):
    assert "#!/bin/sh" in agent.query("no first line")["error"]


@pytest.mark.slow
def test_a_child_that_is_left_behind_holds_up_no_answer_and_goes_on(agent):
    child = agent.query("child")
    assert runs(child)
    os.kill(int(child), signal.SIGKILL)


@pytest.mark.slow
def test_commands_that_cannot_run_are_named_at_the_start(agent):
    before = agent.log.partition("ready:")[0]
    absent = agent.folder / "nowhere"
    assert f"on_query: the command './nowhere' for 'missing' is not there ({absent})" in before
    assert "on_event: the command 'nonesuch' for 'missing' is not there (PATH=" in before
    assert "on_query: the command './log' for 'not executable' is not executable" in before
    assert before.count("on_query") == 2


@pytest.mark.slow
def test_commands_may_stand_in_the_configuration(start, tmp_path):
    file = tmp_path / "coterie.toml"
    file.write_text("[on_query]\nsum = 'expr 1 + 2'\n[on_event]\ndeploy = 'tee told'\n")
    agent = start("a", f"--config={file}")
    assert agent.query("sum") == "3"
    agent.event("deploy", "now")
    until(lambda: agent.read("told") == "now")


@pytest.mark.slow
def test_a_command_can_use_the_agent_that_runs_it(agent):
    agent.event("visit", None)
    with Client(agent.http) as client:
        until(lambda: client.get("v1", "names")["names"])
        assert client.get("v1", "counters", "visits")["value"] == 5


@pytest.mark.slow
def test_other_members_ask_and_their_events_run_commands(start):
    asked = start(
        "asked", "--on-query=who=printenv COTERIE_ORIGIN", "--on-event=deploy=tee -a told"
    )
    asker = start("asker", "--join", asked.gossip)
    until(lambda: asker.query("who") == "asker")
    asker.event("deploy", "one\n", {"two": 2}, None, "\nthree")
    until(lambda: asked.read("told") == 'one\n{"two": 2}\nthree')


@pytest.mark.slow
def test_events_of_a_topic_run_in_order_and_one_at_a_time(agent):
    agent.event("step", *(f"{number}\n" for number in range(30)))
    agent.event("other", None)
    until((agent.folder / "other").exists)
    until(lambda: agent.read("told").count("\n") >= 30)
    assert agent.read("told") == "".join(f"{number}\n" for number in range(30))


@pytest.mark.slow
def test_events_beyond_the_queue_are_dropped_and_counted(start, tmp_path):
    (tmp_path / "a").mkdir()
    os.mkfifo(tmp_path / "a" / "gate")
    agent = start("a", "--on-event=x=sh -c 'cat gate; cat >> told'", "--on-event=go=touch gone")
    agent.event("x", "first\n")
    with (tmp_path / "a" / "gate").open("w"):  # the first command runs, and waits
        agent.event("x", *["more\n"] * (EVENTS_MAX + 3), "last\n")
        until(lambda: "events about 'x' are dropped: 256 wait for the command" in agent.log)
        agent.event("go", None)
        until((tmp_path / "a" / "gone").exists)  # what came before has been dropped by now
        (tmp_path / "a" / "gate").unlink()
        (tmp_path / "a" / "gate").touch()  # at which no further command waits
    until(lambda: "4 events about 'x' were dropped" in agent.log)
    until(lambda: agent.read("told") == "first\n" + "more\n" * EVENTS_MAX)


@pytest.mark.slow
def test_a_command_that_hangs_is_ended_with_its_children_and_holds_up_no_other(start, tmp_path):
    (tmp_path / "a").mkdir()
    # The first ends at SIGTERM; its child does not, and SIGKILL has to follow.
    stubborn = "sh -c \"trap '' TERM; while :; do sleep 60; done\" & echo $! > child; wait"
    script(tmp_path / "a" / "hang", stubborn)
    agent = start("a", "--on-query=hang=./hang", "--on-query=load=echo 1", "--command-timeout=3")
    asking = Thread(target=lambda: answers.append(agent.query("hang")))
    answers = []
    asking.start()
    until(lambda: agent.read("child"))
    assert agent.query("load") == "1"
    asking.join()
    assert answers == [{"error": "the command was ended after 3 s"}]
    until(lambda: not runs(agent.read("child").strip()))
    until(lambda: "the command `./hang` for the query 'hang' of a was ended after 3 s" in agent.log)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux gives orphans to another process")
def test_process_1_of_a_container_keeps_no_dead_children_of_commands_that_it_ended(start):
    pipeline = "--on-query=hang=sh -c 'sleep 60 | sleep 61'"
    agent = start(
        "a", pipeline, "--command-timeout=0.5", within=[sys.executable, "-c", LIKE_PROCESS_1]
    )
    assert agent.query("hang") == {"error": "the command was ended after 0.5 s"}
    command = ["ps", "-o", "args=", "--ppid", str(agent.process.pid)]
    assert subprocess.run(command, capture_output=True, text=True, check=False).stdout == ""


@pytest.mark.slow
def test_a_command_ends_with_its_query(agent):
    assert agent.query("over", timeout=1) is None
    until(lambda: not runs(agent.read("pid").strip()))
    until(lambda: "was ended, because the query is over" in agent.log)


@pytest.mark.slow
def test_a_flood_holds_up_nothing(start):
    agent = start("a", "--on-query=flood=yes", "--on-query=load=echo 1", "--on-event=flood=yes")
    agent.event("flood", None)
    asking = Thread(target=agent.query, args=("flood", None, 1))
    asking.start()
    while asking.is_alive():
        assert agent.query("load") == "1"
    with Client(agent.http) as client:
        assert client.get("v1", "members")["members"][0]["state"] == "alive"


@pytest.mark.slow
def test_a_query_beyond_the_limit_is_declined_at_once(agent):
    answers = []

    def ask():
        answers.append(agent.query("hang", timeout=5))

    threads = [Thread(target=ask) for _ in range(QUERIES_MAX + 1)]
    for thread in threads:
        thread.start()
    until(lambda: answers)
    assert answers == [{"error": "declined: too many queries wait for the command"}]
    assert agent.query("load") == "1"
    for thread in threads:
        thread.join()
    assert answers[1:] == [None] * QUERIES_MAX
    assert agent.log.count("queries about 'hang' are declined") == 1


@pytest.mark.slow
def test_the_log_has_the_end_of_the_errors_without_control_characters(agent):
    agent.event("errors", None)
    until(lambda: "ended with status 7: " in agent.log)
    line = next(line for line in agent.log.splitlines() if "status 7" in line)
    assert line.endswith(r"\n999\n1000\n\x1b[31mred")
    assert len(line) < 1000


@pytest.mark.slow
@pytest.mark.parametrize("trap", ["", "trap '' TERM; "])
def test_an_agent_that_leaves_ends_its_commands(start, tmp_path, trap):
    (tmp_path / "a").mkdir()
    script(tmp_path / "a" / "hang", f"{trap}echo $$ >> pids; while :; do sleep 0.1; done")
    agent = start("a", "--on-event=x=./hang", "--on-query=x=./hang")
    agent.event("x", None, "and one that is never run")
    asking = Thread(target=agent.query, args=("x",))
    asking.start()
    until(lambda: agent.read("pids").count("\n") == 2)
    agent.process.terminate()
    assert agent.process.wait(20) == 0
    asking.join()
    pids = agent.read("pids").split()
    assert [runs(pid) for pid in pids] == [False, False]
