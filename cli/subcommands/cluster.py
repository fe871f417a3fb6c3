"""The verbs about the agent itself: its status, its leave, and waiting for a state."""

from __future__ import annotations

import argparse
import re
import shlex
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from coterie.agent.client import AgentProblemError, AgentUnreachableError, Client
from coterie.cli.output import natural, print_json, printable, value_text
from coterie.cli.subcommands.common import (
    REQUEST_TIMEOUT,
    Subparsers,
    add_verb,
    client,
    read,
    show,
    write,
)
from coterie.cli.subcommands.parser import meant
from coterie.node.errors import NodeError

LINE_MAX = 66
"""The characters of an object that stands on one line."""

POLL_SECONDS = 0.1
STATES = ("alive", "suspect", "failed", "left")

LEAVE_TIMEOUT = 15.0
"""Seconds to wait for an agent to leave, beside its `handover`: with the profile `wan` it takes ten
if no member answers.
"""


def add(subparsers: Subparsers) -> None:
    add_verb(subparsers, "info", run_info)
    add_verb(subparsers, "digest", run_digest)
    leave = add_verb(subparsers, "leave", run_leave, timeout=LEAVE_TIMEOUT)
    leave.set_defaults(defaults={"output": "table"})
    wait = add_verb(subparsers, "wait", run_wait, timeout=30.0)
    text = (
        "members=3: three members are alive; members=3+: three or more are; converged: all"
        " hold the same data; ready: this agent is, as /readyz says; state:web-2=failed: a member"
        " is alive, suspect, failed or left"
    )
    wait.add_argument(
        "--for", dest="condition", metavar="CONDITION", type=condition, required=True, help=text
    )


def run_info(args: argparse.Namespace) -> int:
    """Show the agent: its address, traffic and missing members."""
    content = read(args, "v1", "status")
    if args.output == "json":
        print_json(content)
        return 0
    view = content["quorum"]
    content["quorum"] = f"{view['state']}, {view['present']} of {view['expected']} are there"
    for key, value in content.items():
        if isinstance(value, Mapping) and len(_listed(value)) > LINE_MAX:
            print(f"{key}:")
            for name, part in value.items():
                print(f"  {name + ':':<26} {_listed(part)}")
            continue
        print(f"{key + ':':<12} {_listed(value)}")
        if key == "quorum" and (missing := sorted(view.get("missing", ()), key=natural)):
            print(f"{'missing:':<12} {', '.join(map(printable, missing))}")
            print(f"{'':<12} if they will not return: coterie force-leave {shlex.join(missing)}")
    return 0


def _listed(value: Any) -> str:
    """A value for a person: an object as its names and values."""
    if isinstance(value, Mapping):
        return ", ".join(f"{printable(key)} {_listed(part)}" for key, part in value.items()) or "-"
    return printable(value) if isinstance(value, str) else value_text(value)


def run_digest(args: argparse.Namespace) -> int:
    """Print a hash of the data (equal on two agents exactly when their data is)."""
    content = read(args, "v1", "digest")
    return show(args, content, content["digest"])


def run_leave(args: argparse.Namespace) -> int:
    """Make the agent leave the cluster and end; without --timeout, wait for its handover too."""
    if args.timeout is None:
        args.timeout = LEAVE_TIMEOUT
        args.timeout += read(args, "v1", "status").get("handover", 0.0)
    content = write(args, "POST", "v1", "leave")
    return show(args, content, f"{content['name']} has left")


def condition(text: str) -> tuple[str, Callable[[Client], str]]:
    """The condition of ``--for``: its text, and a function that asks an agent why it does not hold;
    empty when it does.
    """
    subject, _, value = text.rpartition("=")  # the name of a member may have a "=" in it
    word, value = text.strip().lower(), value.strip().lower()
    if word == "converged":
        return text, _apart
    if word == "ready":
        return text, unready
    if subject.strip().lower() == "members" and re.fullmatch("[0-9]+[+]?", value):
        return text, partial(_not_as_many, int(value.rstrip("+")), value.endswith("+"))
    if subject.lower().startswith("state:") and value in STATES:
        return text, partial(_in_another_state, subject[len("state:") :], value)
    form = f"members=N, members=N+, converged, ready or state:NAME={'|'.join(STATES)}"
    raise argparse.ArgumentTypeError(f"{text!r} is not of the form {form}")


def unready(agent: Client) -> str:
    """Why the agent may lack data of the other members, as /readyz says."""
    try:
        agent.get("readyz")
    except AgentProblemError as problem:
        if problem.status != 503:
            raise
        return str(problem)
    return ""


def is_ready(agent: Client) -> bool:
    """Whether the agent has the data of the other members."""
    return not unready(agent)


def _apart(agent: Client) -> str:
    if agent.get("v1", "status")["converged"] is True:
        return ""
    return "the members hold different data; try: coterie doctor"


def _not_as_many(number: int, more: bool, agent: Client) -> str:  # by `partial`
    alive = list(_states(agent).values()).count("alive")
    if alive == number or (more and alive > number):
        return ""
    remedy = f"--for members={number}+" if alive > number else "coterie members"
    return f"{alive} {'is' if alive == 1 else 'are'} alive; try: {remedy}"


def _in_another_state(name: str, state: str, agent: Client) -> str:
    states = _states(agent)
    if states.get(name) == state:
        return ""
    if name in states:
        return f"{name} is {states[name]}"
    near = meant(name, [*states])
    return f"there is no member {name!r}{near}; try: coterie members"


def _states(agent: Client) -> dict[str, str]:
    """The states of all members, by name."""
    return {each["name"]: each["state"] for each in agent.get("v1", "members")["members"]}


def run_wait(args: argparse.Namespace) -> int:
    """Wait until something is true; exit code 1 when the time is up.

    An agent that cannot be reached may still be starting.
    """
    spelling, missing = args.condition
    deadline = time.monotonic() + args.timeout
    why = ""
    while True:
        unreachable = None
        try:
            with client(args, REQUEST_TIMEOUT) as agent:
                if not (why := missing(agent)):
                    return 0
        except AgentUnreachableError as error:
            unreachable = error
        if time.monotonic() > deadline:
            raise unreachable or NodeError(
                f"{spelling} did not hold within {args.timeout:g} s: {why}"
            )
        time.sleep(POLL_SECONDS)
