"""The parts of help texts and hints that name the programs of Windows."""

from collections.abc import Iterable

ADMINISTRATOR = "an administrator"
PACKET_SNIFFER = "Wireshark"
TIME_SERVICE = "Windows Time"
EXAMPLE_SEED_FILE = "/C:/coterie/members"
STOP_REQUESTS = "Ctrl-C or Ctrl-Break"
KILL_METHOD = "TerminateProcess"
KILL_AFTER_HELP = "time to wait for the command's processes to end after they are terminated"
RELOAD_ADVICE = "a restart of the agent"
SCRIPT_ADVICE = "a script needs its interpreter in the command, as in `python script.py`"
ENCODING_ADVICE = "remove the variable PYTHONIOENCODING, and set PYTHONUTF8=1"


def resume_advice(pid: int) -> str:
    return f"resume process {pid} in Resource Monitor"


def set_variable_commands(name: str, value: str) -> list[str]:
    return [f'$env:{name} = "{value}"  # in PowerShell', f'set "{name}={value}"  & rem in cmd.exe']


def stop_agents_commands(pids: Iterable[int], urls: Iterable[str]) -> list[str]:
    return [f"coterie leave --agent {url}" for url in urls]


def remove_directory_command(quoted_path: str) -> str:
    # PowerShell has an `rmdir` with other options.
    return f"cmd /c rmdir /s /q {quoted_path}"
