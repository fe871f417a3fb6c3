"""Starts an agent process, on behalf of a worker or of the agent that it replaces.

A *host agent* is a background process that runs one node for all *workers* of an application on a
host, such as the processes of a web server. A worker starts the agent if none is running.

Each worker also sends the agent a `Launch` record. Once all workers have other settings or another
version of coterie, as after a deployment, the agent stops its node and uses such a record to start
its *successor*. If the two do not share a data directory, the successor gets the data of its
predecessor as a *snapshot* file.

The new process reports the outcome of its start on standard output, as a pickle: True if it serves
requests, False if it has found another agent, or an encoded error.
"""

from __future__ import annotations

import os
import pickle
import shutil
import subprocess
import sys
from contextlib import suppress
from typing import BinaryIO, NamedTuple

from coterie.adapters.host_agent.protocol import decode_error
from coterie.adapters.host_agent.settings import fingerprint_of, real_data_dir
from coterie.node.configuration.config import Config
from coterie.node.errors import StartError

START_TIMEOUT_SECONDS = 60.0
"""Maximum time to wait for a starting agent, which may be loading a large data directory."""

SUCCESSOR_TIMEOUT_SECONDS = 600.0
"""Maximum time for the start of a successor, which may have to merge a large snapshot."""

BOOTSTRAP = (
    "import pickle, signal, sys; signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals()); "
    "sys.path[:], *arguments = pickle.load(sys.stdin.buffer); "
    "from coterie.adapters.host_agent.process import main; main(*arguments)"
)
"""The agent's program. The settings have secrets, so they arrive on standard input. Signals stay
blocked until the agent has installed its handlers.
"""

REPORT_PREFIX = b"\0coterie start report\0"
"""Separates the outcome of the start from anything else that the interpreter may print."""


class Launch(NamedTuple):
    """Everything that is needed to start an agent for a worker.

    An agent receives this record from workers of the next release, and starts its successor with
    it. A release may therefore only append fields.
    """

    fingerprint: str
    """A hash of the settings and the version of coterie, which shows if an agent is outdated."""
    data_dir: str | None
    command: list[str]
    directory: str
    environment: dict[str, str]
    module_path: list[str]
    pickled_config: bytes

    @classmethod
    def of_this_process(cls, config: Config) -> Launch:
        """Return the record for an agent with `config` and with the code of the calling process."""
        directory = "/"
        with suppress(OSError):
            directory = os.getcwd()
        # The last two arguments only identify the process in `ps`.
        label = "coterie-host-agent", ascii(config.application)[1:-1]
        return cls(
            fingerprint_of(config),
            real_data_dir(config),
            [_find_python(), "-P", "-c", BOOTSTRAP, *label],
            directory,
            dict(os.environ),
            [str(entry) for entry in sys.path],
            pickle.dumps(config),
        )

    def __repr__(self) -> str:
        # Error trackers record local variables, and the other fields have secrets.
        return f"<Launch {self.fingerprint}>"

    def run(self, snapshot: BinaryIO | None = None, *, is_successor: bool = False) -> bool:
        """Start the agent, and wait until it serves requests.

        Args:
            snapshot: The data of the agent's predecessor.
            is_successor: Whether the caller is an agent, which resumes if the start fails.

        Returns:
            False if the new process has found another agent, and has exited.

        Raises:
            NodeError: The agent has failed to start. The error is that of the agent's node.
        """
        descriptors = [] if snapshot is None else [snapshot.fileno()]
        # `BOOTSTRAP` assigns the first item to `sys.path`, and passes the others to `main`.
        arguments = [self.module_path, tuple(self), is_successor, *descriptors]
        timeout = SUCCESSOR_TIMEOUT_SECONDS if is_successor else START_TIMEOUT_SECONDS
        try:
            # The process forks, so the agent is not a child that the worker would have to reap. The
            # agent closes the pipes when it has started.
            process = subprocess.run(
                self.command,
                input=pickle.dumps(arguments, protocol=5),
                capture_output=True,
                cwd=self.directory if os.path.exists(f"{self.directory}/.") else "/",
                env=self.environment,
                pass_fds=descriptors,
                start_new_session=True,
                # The master of `gunicorn --user` has changed only its effective IDs.
                user=None if os.geteuid() == os.getuid() else os.geteuid(),
                group=None if os.getegid() == os.getgid() else os.getegid(),
                timeout=timeout,
                check=False,
            )
        except subprocess.TimeoutExpired:
            problem = f"the host agent has not started within {timeout:g} s"
            raise StartError(problem, remedy="repeat the call later") from None
        except OSError as error:
            raise StartError("cannot start the host agent", why=str(error)) from None
        _, _, report = process.stdout.partition(REPORT_PREFIX)
        if not report:
            last_line = process.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            why = last_line or "it was probably killed"
            raise StartError("the host agent exited during its start", why=why)
        outcome = pickle.loads(report)  # noqa: S301
        if isinstance(outcome, bool):
            return outcome
        raise decode_error(*outcome)


def _find_python() -> str:
    """Return this environment's interpreter. Under uWSGI, `sys.executable` is the server."""
    if os.path.basename(sys.executable or "").lower().startswith("python"):
        return sys.executable
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    directories = [os.path.join(prefix, "bin") for prefix in (sys.prefix, sys.base_exec_prefix)]
    return shutil.which(name, path=os.pathsep.join(directories)) or name
