"""The verbs `agent`, which runs one, and `config`, which looks at its settings."""

from __future__ import annotations

import argparse
import logging
import sys
from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.cli.output import print_json, print_table, rows_of
from coterie.cli.subcommands.common import Subparsers, add_group, add_output, pair
from coterie.node.errors import ConfigError
from coterie.node.redaction import without_passwords

if TYPE_CHECKING:
    from coterie.node.config import Config


SETTINGS = {
    "--config FILE": "TOML; flags and COTERIE_* override it",
    "--name": "the member's name (default: the host's name)",
    "--application NAME": (
        "find the processes of this application on this machine: `Config.local` in Python"
    ),
    "--bind HOST:PORT": "UDP (default 127.0.0.1:7847)",
    "--cluster NAME": "the cluster's name: members of others are never taken in",
    "--handover SECONDS": (
        "wait so long, when leaving, for a member that holds all data (default 0)"
    ),
    "--copies N": "at how many members each entry of a sharded map is (default 2)",
    "--shard-weight NUMBER": (
        "how much of them this member holds, compared with others; 0: nothing (default 1)"
    ),
    "--advertise HOST[:PORT]": (
        "where others reach this member, if its address or port is translated on the way"
    ),
    "--join HOST:PORT": "addresses of members to join through; file:///PATH for a file with some",
    "--secret-file FILE": "the output of `coterie keygen`",
    "--data-dir DIR": "keep the state here, across restarts",
    "--disk-key-file FILE": "seal what --data-dir keeps: the output of `coterie keygen`",
    "--http HOST:PORT|unix:PATH": (
        "TCP, a Unix socket, or both with a comma between them (default 127.0.0.1:7848)"
    ),
    "--http-cert FILE": "serve HTTPS with this certificate (PEM)",
    "--http-key FILE": "its key (default: in the file of --http-cert)",
    "--http-client-ca FILE": "answer only clients with a certificate of these authorities",
    "--http-tokens FILE": "ask clients for a token: the lines that `coterie token new` prints",
    "--health HOST:PORT": "answer probes here too, also those of other machines: 0.0.0.0:7849",
    "--dns HOST:PORT": "answer DNS questions for services (without an address: 127.0.0.1:8600)",
    "--consul HOST:PORT": (
        "answer Consul's clients, over HTTPS too if there is --http-cert (without an address:"
        " 127.0.0.1:8500)"
    ),
    "--hide-services-after TIME": (
        "list the services of a failed member for so long, as critical (default 1h)"
    ),
    "--audit FILE": "note in this file who changed what over HTTP",
    "--log-format text|json": "what is written for each event (default text)",
    "--traces": "send spans to where the variables OTEL_* say",
    "--tag KEY=VALUE": "a tag that other members see",
    "--on-query TOPIC=COMMAND": (
        "answer `coterie query TOPIC` with what this command prints: load=uptime"
    ),
    "--on-event TOPIC=COMMAND": (
        "run this command at each `coterie event TOPIC`, with the payload on its stdin"
    ),
    "--command-timeout SECONDS": (
        "end commands of --on-query and --on-event after this time (default 300)"
    ),
    "--expected N|NAME,…": "members that a majority is counted of (default: all met)",
    "--profile": "timings for lan (default), wan, or local: one machine",
    "--fault-injection": "allow PUT /v1/faults",
    "--dev": "a throw-away member: any free UDP port, an own secret, local timings",
}
"""The options of an agent, each with what it takes, and its help."""

SWITCH = {"action": "store_true", "default": None}
COMMANDS = {"action": "append", "type": partial(pair, form="TOPIC=COMMAND")}
OPTIONS: Mapping[str, dict[str, Any]] = {
    "--join": {"action": "extend", "nargs": "+"},
    "--dns": {"nargs": "?", "const": "127.0.0.1"},
    "--consul": {"nargs": "?", "const": "127.0.0.1"},
    "--traces": SWITCH,
    "--tag": {"action": "append", "type": pair},
    "--on-query": COMMANDS,
    "--on-event": COMMANDS,
    "--fault-injection": SWITCH,
    "--dev": SWITCH,
}
"""What else `argparse` needs to know of some."""


def add(subparsers: Subparsers) -> None:
    text = "run a member on this machine, until Ctrl-C or SIGTERM"
    agent = subparsers.add_parser("agent", help=text)
    _add_settings(agent)
    agent.set_defaults(run=run_agent)
    actions = add_group(subparsers, "config", "look at the settings that an agent would have")
    for name, action, text in (
        ("show", run_show, "print each setting and where it is from"),
        ("check", run_check, "tell what is wrong with the settings and their files"),
    ):
        described = f"{text}; takes the options of `coterie agent`"
        parser = actions.add_parser(name, help=described, description=described)
        _add_settings(parser)
        parser.set_defaults(run=action)
        if action is run_show:
            add_output(parser, None)


def _add_settings(agent: argparse.ArgumentParser) -> None:
    for option, text in SETTINGS.items():
        flag, _, metavar = option.partition(" ")
        options: dict[str, Any] = {"metavar": metavar} if metavar else {}
        agent.add_argument(flag, help=text, **(options | OPTIONS.get(flag, {})))


def run_agent(args: argparse.Namespace) -> int:
    from coterie.agent.daemon import log_to_stderr, run
    from coterie.node.config import misspelt

    read = partial(_loaded, args.config, _given(args))
    config = read()
    log_to_stderr(config.log_format)
    for message in misspelt():
        logging.getLogger("coterie").warning("%s", message.text, extra=message.extra)
    run(config, read)
    return 0


def run_show(args: argparse.Namespace) -> int:
    """Print the settings without secrets and passwords."""
    from coterie.node.config import Config, sources

    config = _configured(args)
    found = sources(args.config, **_given(args))
    rows = [
        (
            entry.name,
            _shown(entry.name, getattr(config, entry.name)),
            found.get(entry.name, "default"),
        )
        for entry in fields(Config)
    ]
    if args.output == "json":
        print_json({name: {"value": value, "from": source} for name, value, source in rows})
    else:
        cells = [
            (part, text, source)
            for name, value, source in rows
            for part, text in rows_of(name, value, depth=5)
        ]
        print_table(("setting", "value", "from"), cells)
    return 0


def _shown(name: str, value: Any) -> Any:
    if name in ("secret", "disk_key"):
        return None if value is None else "(hidden)"
    return str(value) if isinstance(value, Path) else without_passwords(value)


def run_check(args: argparse.Namespace) -> int:
    """Read all that an agent reads before it starts, and print what it would warn of."""
    from coterie.cli.diagnosis.offline_checks import check_directory, forbidden, heard, warnings

    with heard() as said:
        config = _configured(args)
        found = warnings(config)
        check_directory(config)
        found += forbidden(config)
    found += said
    for sentence in found:
        print(f"coterie: {sentence}", file=sys.stderr)
    if not found:
        print("the settings are good")
    return 1 if found else 0


def _configured(args: argparse.Namespace) -> Config:
    return _loaded(args.config, _given(args))


def _loaded(file: str | None, options: Mapping[str, Any]) -> Config:
    from coterie.node.config import Config
    from coterie.node.network.addresses import HTTP_PORT

    config = Config.load(file, **options)
    return config if config.http else replace(config, http=f"127.0.0.1:{HTTP_PORT}")


def _given(args: argparse.Namespace) -> dict[str, Any]:
    from coterie.node.config import SECRET_FILES, Config, parse_expected, with_numbers
    from coterie.node.key_derivation import new_secret

    throw_away: dict[str, Any] = {}
    if args.dev:
        throw_away = {"bind": "127.0.0.1:0", "profile": "local", "secret": new_secret()}
    names = {*SECRET_FILES, *(field.name for field in fields(Config))}
    given = {key: each for key, each in vars(args).items() if key in names and each is not None}
    if "secret_file" in given or "application" in given:
        throw_away.pop("secret", None)
    if args.expected is not None:
        given["expected"] = parse_expected(args.expected)
    for option in ("on_query", "on_event"):
        if (pairs := getattr(args, option)) is not None:
            given[option] = _commands(option, pairs)
    if args.tag is not None:
        given["tags"] = dict(args.tag)
    return throw_away | with_numbers(given)


def _commands(setting: str, pairs: Sequence[tuple[str, str]]) -> dict[str, str]:
    """Commands by topic, which has one of each kind."""
    commands = dict(pairs)
    if len(commands) < len(pairs):
        topics = [topic for topic, _ in pairs]
        twice = next(topic for topic in topics if topics.count(topic) > 1)
        raise ConfigError(setting, f"{twice!r} has two commands", remedy="sh -c 'one; other'")
    return commands
