"""The parts of help texts and hints that name the programs and signals of Linux and macOS."""

from collections.abc import Iterable

ADMINISTRATOR = "root"
PACKET_SNIFFER = "tcpdump"
TIME_SERVICE = "chrony"
EXAMPLE_SEED_FILE = "/etc/coterie/members"

STOP_REQUESTS = "Ctrl-C or SIGTERM"
"""What makes an agent leave the cluster."""

KILL_METHOD = "SIGKILL"
"""What `Popen.kill` uses."""

KILL_AFTER_HELP = "time the command has to exit after SIGTERM, before SIGKILL"

RELOAD_ADVICE = "kill -HUP PID, or systemctl reload coterie"
"""How to make an agent use its changed configuration."""

SCRIPT_ADVICE = "a script needs a first line like #!/bin/sh"
"""Why the system refuses to execute a text file."""

ENCODING_ADVICE = "use UTF-8"
"""How to print text that the encoding of stdout lacks."""


def resume_advice(pid: int) -> str:
    """Return how to resume the suspended process `pid`."""
    return f"run `kill -CONT {pid}`"


def set_variable_commands(name: str, value: str) -> list[str]:
    """Return the lines that show how to set an environment variable in the system's shells."""
    return [f"export {name}={value}"]


def stop_agents_commands(pids: Iterable[int], urls: Iterable[str]) -> list[str]:
    """Return the commands that make the agents with these `pids` and `urls` leave the cluster."""
    return [f"kill {' '.join(map(str, pids))}"]


def remove_directory_command(quoted_path: str) -> str:
    """Return the command that removes a directory with its content."""
    return f"rm -r {quoted_path}"
