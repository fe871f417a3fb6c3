"""Runs programs and functions in the sandbox, and ends them as abruptly as a power failure."""

import json
import os
import select
import signal
import subprocess
import traceback
from contextlib import suppress

PROCESS_TIMEOUT_SECONDS = 240


class ProcessError(Exception):
    """A program or a forked function has failed."""


def run_program(*words, **options):
    """Run a program, and raise `ProcessError` with its output if it fails."""
    command = list(map(str, words))
    done = subprocess.run(
        command,
        capture_output=True,
        text=True,
        timeout=PROCESS_TIMEOUT_SECONDS,
        check=False,
        **options,
    )
    if done.returncode:
        output = (done.stderr or done.stdout).strip()
        raise ProcessError(f"{' '.join(command)} exited with {done.returncode}: {output}")


def call_in_process(function, *arguments):
    """Return the result of `function` from a new process, which then dies without cleaning up.

    The result must be valid JSON. Processes that `function` has started are killed too.
    """
    survivors = list_processes()
    reader, writer = os.pipe()
    if os.fork() == 0:
        try:
            send_result(writer, function, arguments)
        finally:
            os._exit(0)
    os.close(writer)
    try:
        with open(reader, encoding="utf-8") as pipe:
            if not select.select([pipe], [], [], PROCESS_TIMEOUT_SECONDS)[0]:
                raise ProcessError(f"{function.__name__} hangs")
            line = pipe.readline()
    finally:
        kill_all_except(survivors)
    if not line:
        raise ProcessError(f"the process of {function.__name__} has died")
    reply = json.loads(line)
    if "error" in reply:
        raise ProcessError(reply["error"])
    return reply["result"]


def send_result(writer, function, arguments):
    try:
        line = json.dumps({"result": function(*arguments)})
    except BaseException:  # noqa: BLE001  # `until` raises an exception of this class.
        line = json.dumps({"error": traceback.format_exc()})
    with open(writer, "w", encoding="utf-8") as pipe:
        print(line, file=pipe)


def list_processes():
    """Return the IDs of all processes in the sandbox."""
    # Anywhere else, the list would include processes that the runner has not started.
    assert os.getpid() == 1, "the runner must be the first process of its PID namespace"
    return {int(name) for name in os.listdir("/proc") if name.isdigit()}


def kill_all_except(survivors):
    """Kill the other processes of the sandbox, which would keep its file systems busy."""
    while victims := list_processes() - survivors:
        for victim in victims:
            with suppress(ProcessLookupError):
                os.kill(victim, signal.SIGKILL)
        for victim in victims:
            # A grandchild can be awaited only once its parent is gone, in a later pass.
            with suppress(ChildProcessError):
                os.waitpid(victim, 0)
