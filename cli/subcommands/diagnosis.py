"""The verbs `doctor`, `top` and `debug`."""

from __future__ import annotations

import argparse
import io
import json
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

from coterie.agent.client import DEFAULT_AGENT, AgentUnreachableError
from coterie.agent.diagnosis.findings import Finding
from coterie.cli.output import print_json, print_table, printable, whole_output
from coterie.cli.subcommands.common import Subparsers, add_verb, client, read
from coterie.node.errors import ConfigError
from coterie.node.storage.atomic_file import WholeFile

UNREACHABLE = 3
"""The exit code when no agent answers."""

TIMEOUT = 15.0
"""Seconds that an agent has for its answer: it asks all members, and its disk may be slow."""


OF_USERS = ("on_query", "on_event", "services", "tags")
"""Settings of which a report has no values."""


def add(subparsers: Subparsers) -> None:
    doctor = add_verb(subparsers, "doctor", run_doctor, timeout=TIMEOUT)
    add_verb(subparsers, "top", run_top)
    debug = add_verb(subparsers, "debug", run_debug, timeout=TIMEOUT)
    debug.add_argument("file", metavar="FILE", help="a .tar.gz, or a .zip; - is standard output")
    for verb in (doctor, debug):
        text = "the settings of the agent: where it answers, and what is looked at if it does not"
        verb.add_argument("--config", metavar="FILE", help=text)


def run_doctor(args: argparse.Namespace) -> int:
    """Say what is wrong and what to do, also when no agent answers; exit code 1 if anything is."""
    try:
        args.agent = _address(args)
    except ConfigError as error:  # which agent is meant is unknown
        content = _told([Finding("settings", str(error))])
    else:
        content = _examined(args)
    findings = [Finding(**each) for each in content["findings"]]
    if args.output == "json":
        print_json(content)
        return 1 if findings else 0
    if content["agent"] is not None:
        print(f"agent: {printable(content['agent'])} answers")
        if ports := content["measured"].get("common_ports"):
            print(f"ports: other machines join at UDP {' and '.join(map(str, ports))}")
    for finding in findings:
        print(printable(str(finding)))
    if not findings:
        print("nothing is wrong")
    return 1 if findings else 0


def _address(args: argparse.Namespace) -> str | None:
    """The agent to ask: that of `--agent`, else that of `--config`, and else None: that of the
    environment. `ConfigError` when the settings cannot be used.
    """
    if args.config is None or args.agent:
        given: str | None = args.agent
        return given
    from coterie.cli.diagnosis.offline_checks import reached
    from coterie.node.config import Config

    config = Config.load(args.config)
    address = config.http_address
    if config.http_socket is not None:
        return f"unix:{config.http_socket}"
    if address is None:
        return DEFAULT_AGENT
    return f"{'http' if config.http_cert is None else 'https'}://{reached(address)}"


def _examined(args: argparse.Namespace) -> dict[str, Any]:
    """What the agent finds out, or without one, what this machine tells."""
    with client(args) as agent:
        try:
            return {"agent": agent.agent} | agent.get("v1", "doctor")
        except AgentUnreachableError as error:
            from coterie.cli.diagnosis.offline_checks import examine

            found = examine(agent.agent, args.config, error)
            return _told([Finding("agent", str(error)), *found])


def _told(findings: Sequence[Finding]) -> dict[str, Any]:
    """These findings as an agent tells its own. None has answered."""
    found = [finding._asdict() for finding in findings]
    return {"agent": None, "findings": found, "measured": {}}


def run_top(args: argparse.Namespace) -> int:
    """Show what each member uses, until q or Ctrl-C; in a pipe, once."""
    if args.output == "json":
        print_json(read(args, "v1", "top"))
        return 0
    from coterie.cli.diagnosis.usage import HEADER, POLL_SECONDS, rows

    with client(args) as agent:
        before = agent.get("v1", "top")["members"]
        if sys.stdout.isatty():
            from coterie.cli.diagnosis.top import show

            return show(agent, before)
        time.sleep(POLL_SECONDS)
        print_table(HEADER, rows(before, agent.get("v1", "top")["members"]))
    return 0


def run_debug(args: argparse.Namespace) -> int:
    """Save what a maintainer needs for a report: no secrets, and no keys or values of yours."""
    args.agent = _address(args)
    if args.file == "-":
        parts, code = _parts(args)
        with whole_output("the report"):
            sys.stdout.buffer.write(archive(parts, zipped=False))
        return code
    file = WholeFile(args.file)
    try:
        parts, code = _parts(args)
        file.write(archive(parts, zipped=args.file.endswith(".zip")))
        file.finish()
    finally:
        file.discard()
    return code


def _parts(args: argparse.Namespace) -> tuple[dict[str, Any], int]:
    """What there is to know of the agent, and the exit code."""
    doctor = _examined(args)
    doctor["findings"] = _without_users(doctor["findings"])
    parts: dict[str, Any] = {"doctor": doctor}
    with client(args) as agent:
        try:
            parts |= agent.get("v1", "debug") | {"status": agent.get("v1", "status")}
            parts["metrics"] = b"".join(agent.download("metrics")).decode()
        except AgentUnreachableError as error:
            from coterie.agent.diagnosis.report import versions

            parts["versions"] = versions()
            print(f"coterie: {error}; {args.file} has what this machine tells", file=sys.stderr)
            return parts, UNREACHABLE
    return parts, 0


def _without_users(findings: Sequence[dict[str, str]]) -> list[dict[str, str]]:
    """The findings without what users wrote. Those of the log are left out: the archive has its
    events.
    """
    from coterie.node.log_events import OTHER

    kept = []
    for finding in findings:
        setting = finding["what"].partition(":")[0]
        if finding["check"] in OF_USERS:
            setting = finding["check"]
        if setting in OF_USERS:
            kept.append({**finding, "what": setting})
        elif "." not in finding["check"] and finding["check"] != OTHER:
            kept.append(finding)
    return kept


def archive(parts: Mapping[str, Any], *, zipped: bool) -> bytes:
    """The bytes of an archive: parts that are text, or lines of it, as .txt, and others as JSON."""
    import tarfile
    import zipfile

    files = {}
    for name, part in parts.items():
        if isinstance(part, str):
            files[f"{name}.txt"] = part
        elif isinstance(part, list) and all(isinstance(line, str) for line in part):
            files[f"{name}.txt"] = "".join(f"{line}\n" for line in part)
        else:
            files[f"{name}.json"] = json.dumps(part, ensure_ascii=False, indent=2) + "\n"
    written = io.BytesIO()
    if zipped:
        with zipfile.ZipFile(written, "w", zipfile.ZIP_DEFLATED) as packed:
            for name, text in files.items():
                packed.writestr(f"coterie-debug/{name}", text)
    else:
        with tarfile.open(fileobj=written, mode="w:gz") as tar:
            for name, text in files.items():
                data = text.encode()
                entry = tarfile.TarInfo(f"coterie-debug/{name}")
                entry.size, entry.mtime = len(data), int(time.time())
                tar.addfile(entry, io.BytesIO(data))
    return written.getvalue()
