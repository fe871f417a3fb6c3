"""Runs a coterie, kinship or Serf member as a process that looks like `coterie agent`.

    python member_program.py PRODUCT --name N --bind HOST:PORT --secret-file FILE [--join HOST:PORT]

The log is in the format that `agents.AgentLog` parses. Memory and startup time are measured, so
this module imports only what an application with an embedded node would import.
"""

import base64
import os
import socket
import sys
import time
lazy import asyncio

lazy import kinship  # type: ignore[import-not-found,unused-ignore]
lazy import trio

lazy from coterie import Config, Node


def main(product: str, *argv: str) -> None:
    options = dict(zip(argv[::2], argv[1::2], strict=True))
    with open(options["--secret-file"], encoding="ascii") as file:
        secret = file.read()
    name = options["--name"]
    bind = options["--bind"]
    join = options.get("--join", "")
    if product == "coterie":
        run_coterie(name, bind, join, secret)
    elif product == "kinship":
        asyncio.run(run_kinship(name, resolve_port(bind), join, secret))
    else:
        run_serf(name, resolve_port(bind), join, secret)


def log(event: str, text: str) -> None:
    now = time.time()
    seconds = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(now))
    milliseconds = int(now % 1 * 1000)
    print(f"{seconds}.{milliseconds:03}+00:00 INFO {event}: {text}", file=sys.stderr, flush=True)


def log_ready(name: str, address: object) -> None:
    log("listening", f"gossip={address}")
    log("ready", f"name={name} gossip={address} http=none")


def resolve_port(bind: str) -> str:
    """Return `bind`, with port 0 replaced by a free port."""
    host, _, port = bind.rpartition(":")
    with socket.socket() as probe:
        probe.bind((host, int(port)))
        return f"{host}:{probe.getsockname()[1]}"


def run_coterie(name: str, bind: str, join: str, secret: str) -> None:
    async def run() -> None:
        node = Node(Config(name=name, bind=bind, join=[join] if join else [], secret=secret))
        events = node.events()
        async with node:
            log_ready(name, node.address)
            async for event in events:
                if member := getattr(event, "member", None):
                    log(type(event).__name__, member.name)

    trio.run(run)


async def run_kinship(name: str, bind: str, join: str, secret: str) -> None:
    names = {"MemberSuspect": "MemberSuspected", "MemberDead": "MemberFailed"}
    keys = [base64.b64decode(secret)]
    seeds = [join] if join else []
    settings = {"name": name, "bind": bind, "keys": keys, "cluster": "bench", "seeds": seeds}
    cluster = kinship.Cluster(kinship.Config.lan(**settings))
    await cluster.start()
    events = cluster.events()
    log_ready(name, bind)
    for known in cluster.members():
        if known.name != name:
            log("MemberJoined", known.name)
    async for event in events:
        if member := getattr(event, "member", None):
            kind = type(event).__name__
            log(names.get(kind, kind), member.name)


def run_serf(name: str, bind: str, join: str, secret: str) -> None:
    """Replace this process with a Serf agent, and translate its log in a forked child."""
    read_end, write_end = os.pipe()
    if os.fork():
        os.dup2(write_end, 1)
        argv = ["serf", "agent", f"-node={name}", f"-bind={bind}", f"-encrypt={secret}"]
        argv += [f"-rpc-addr={resolve_port('127.0.0.1:0')}", *([f"-join={join}"] if join else [])]
        os.execvp("serf", argv)  # noqa: S606, S607
    os.close(write_end)
    events = {"Join": "MemberJoined", "Failed": "MemberFailed", "Leave": "MemberLeft"}
    with open(read_end, encoding="utf-8") as lines:
        for line in lines:
            _, _, details = line.partition("serf: EventMember")
            event, _, member = details.partition(": ")
            if "agent running" in line:
                log_ready(name, bind)
            elif event in events and member.split()[0] != name:
                log(events[event], member)


if __name__ == "__main__":
    main(*sys.argv[1:])
