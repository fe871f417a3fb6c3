"""The verb `render`: configuration files of other programs, made of the services.

Templates are Jinja's: people know them from Ansible, Salt and Flask, and it is one small package.
What members say of their services is inserted as plain words, so that no tag or name can add a line
to the configuration of a proxy.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from coterie.agent.client import AgentUnreachableError, Client
from coterie.cli.subcommands.atomic_write import check_place, holds, write
from coterie.cli.subcommands.common import Subparsers, UsageError, add_verb, client, time_of
from coterie.cli.subcommands.long_running import STREAM_TIMEOUT, Troubles
from coterie.cli.subcommands.services import endpoint
from coterie.node.commands.process_groups import end
from coterie.node.errors import NodeError

POLL_SECONDS = 1.0
"""The least seconds between two looks at the services: a reload costs a proxy more than a moment
with an old list."""

ONCE_SECONDS = 60.0
"""Seconds that `--once` waits for an agent that knows the services."""

COMMAND_SECONDS = 30.0
"""Seconds that the command has, unless `--command-timeout` says otherwise."""

KILL_AFTER_SECONDS = 2.0
"""Seconds between SIGTERM and SIGKILL for a command whose time is up."""

PAUSE_SECONDS_MAX = 60.0
"""The longest pause before a command that has failed runs again; the first is a second."""

MARK = ".reload"
"""Ends the name of the empty file that says that the command has not succeeded yet."""

NO_WORD = re.compile(r"[^\w.:/@%+,=\[\]-]", re.ASCII)
"""What is special to some program, and becomes `_`."""

Render = Callable[[Client], bytes]


def add(subparsers: Subparsers) -> None:
    verb = add_verb(subparsers, "render", run_render)
    verb.add_argument("template", metavar="TEMPLATE", help="a file with a Jinja template")
    verb.add_argument("out", metavar="OUT", help="the file to write")
    text = "run this when OUT has changed, without a shell: 'nginx -s reload'"
    verb.add_argument("--exec", metavar="COMMAND", dest="command", help=text)
    text = f"how long that may take (default: {COMMAND_SECONDS:g}s)"
    verb.add_argument(
        "--command-timeout", metavar="TIME", type=time_of, default=COMMAND_SECONDS, help=text
    )
    text = f"write the file once, and end; exit code 1 after {ONCE_SECONDS:g} s without success"
    verb.add_argument("--once", action="store_true", help=text)


def run_render(args: argparse.Namespace) -> int:
    """Write a file from a template whenever services change: for nginx, HAProxy, …."""
    render, out = load(args.template), Path(args.out)
    reload = Reload(args.command, args.command_timeout, out)
    check_place(out)
    if args.once:
        write_once(args, render, out, reload)
        reload.run()
        return 0
    troubles = Troubles(waits=True)
    while True:
        with troubles.outlived():
            follow(args, render, out, reload, troubles)


def follow(
    args: argparse.Namespace, render: Render, out: Path, reload: Reload, troubles: Troubles
) -> None:
    """Keep the file up to date until something goes wrong."""
    with client(args, STREAM_TIMEOUT) as watching, client(args) as agent:
        agent.get("readyz")  # else one of an earlier release may not know the services of others
        for _ in watching.stream("v1", "services", watch="true"):  # the first item comes at once
            update(out, render(agent), reload)
            troubles.has_begun = True
            reload.run()
            troubles.over()
            time.sleep(POLL_SECONDS)
        raise AgentUnreachableError(f"the agent at {agent.agent} has left")


def write_once(args: argparse.Namespace, render: Render, out: Path, reload: Reload) -> None:
    """Write the file as soon as the agent knows the services; `NodeError` when that takes long."""
    troubles = Troubles(waits=True, seconds=ONCE_SECONDS)
    while True:
        timeout = min(args.timeout, max(troubles.left, POLL_SECONDS))
        with troubles.outlived(), client(args, timeout) as agent:
            agent.get("readyz")
            update(out, render(agent), reload)
            return


def update(out: Path, content: bytes, reload: Reload) -> None:
    """Give the file this content. The command is due before: this process may end in between."""
    if not holds(out, content):
        reload.ask()
        write(out, content)


class Reload:
    """The command for a file that has changed. Until it succeeds, a mark beside the file keeps it
    due, also for the next process.
    """

    def __init__(self, line: str | None, seconds: float, out: Path) -> None:
        try:
            self._words = shlex.split(line or "")
        except ValueError as error:
            raise UsageError(f"--exec: {error}") from None
        if {"&&", "||"} & {*self._words}:  # as in the lines of consul-template, which has a shell
            remedy = f"sh -c {shlex.quote(line or '')}"
            raise UsageError("--exec: the command is run without a shell", remedy=remedy)
        if self._words and shutil.which(self._words[0]) is None:
            raise UsageError(f"--exec: there is no command {self._words[0]!r}")
        self._seconds = seconds
        self._trouble: NodeError | None = None
        place = Path(os.path.realpath(out))
        self._mark = place.with_name(f".{place.name}{MARK}")
        # In a container, a mounted file outlives what is beside it.
        self._has_mark = os.access(place.parent, os.W_OK) and not place.is_mount()
        self._is_due = bool(self._words) and (self._mark.exists() or not self._has_mark)
        self._pause = POLL_SECONDS
        self._next = 0.0

    def ask(self) -> None:
        """The file is about to change."""
        if self._words and self._has_mark:
            self._mark.touch()
        self._is_due, self._pause, self._next = bool(self._words), POLL_SECONDS, 0.0

    def run(self) -> None:
        """Run the command if the file has changed since it last succeeded; `NodeError` when it
        fails. It has ever longer pauses then.
        """
        if not self._is_due:
            return
        if self._trouble is None or time.monotonic() >= self._next:
            self._trouble = self._failure()
            self._next = time.monotonic() + self._pause
            self._pause = min(2 * self._pause, PAUSE_SECONDS_MAX)
        if self._trouble is not None:
            raise self._trouble
        self._is_due = False
        if self._has_mark:
            self._mark.unlink(missing_ok=True)

    def _failure(self) -> NodeError | None:
        line = shlex.join(self._words)
        try:
            process = subprocess.Popen(self._words, start_new_session=True)
        except OSError as error:
            return NodeError(f"`{line}` cannot be started", why=error.strerror or str(error))
        try:
            status = process.wait(self._seconds)
        except subprocess.TimeoutExpired:
            return NodeError(f"`{line}` was ended after {self._seconds:g} s")
        finally:
            if process.returncode is None:
                end(process, KILL_AFTER_SECONDS)
        return NodeError(f"`{line}` ended with status {status}") if status else None


def load(path: str) -> Render:
    """The function that renders a template; `NodeError` where it cannot be used."""
    try:
        import jinja2
    except ModuleNotFoundError:
        remedy = "pip install 'coterie[render]'"
        raise NodeError("templates need Jinja, which is not installed", remedy=remedy) from None

    def word(value: object) -> object:  # what the template calls `safe` is of another type
        return NO_WORD.sub("_", value) if type(value) is str else value

    # Editors of Windows begin a file with a mark that no configuration may have.
    loader = jinja2.FileSystemLoader([Path(path).parent, "/"], encoding="utf-8-sig")
    environment = jinja2.Environment(  # noqa: S701  # it is not HTML, and `word` is stricter
        loader=loader,
        finalize=word,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )

    def render(agent: Client) -> bytes:
        def found(name: str, tag: str | None, healthy: str) -> list[dict[str, Any]]:
            content = agent.get("v1", "services", name, tag=tag, healthy=healthy)
            instances = [{**each, "endpoint": endpoint(each)} for each in content["instances"]]
            return sorted(instances, key=lambda each: (each["member"], each["id"]))

        functions = {
            "service": lambda name, tag=None: found(name, tag, "true"),
            "instances": lambda name, tag=None: found(name, tag, "false"),
            "services": lambda: agent.get("v1", "services")["services"],
        }
        with usable():
            return template.render(functions).encode()

    @contextmanager
    def usable() -> Iterator[None]:
        try:
            yield
        except jinja2.TemplateNotFound as error:  # which is an OSError
            name = path if error.name == Path(path).name else error.name
            raise NodeError(f"there is no template {name!r}") from None
        except (NodeError, OSError):  # of the agent; of a file
            raise
        except UnicodeDecodeError:
            what, remedy = f"the template {path!r} cannot be used", "saving it as UTF-8"
            raise NodeError(what, why="it has another encoding", remedy=remedy) from None
        except Exception as error:  # noqa: BLE001  # a template can do much with what members say
            line = f", line {error.lineno}" if isinstance(error, jinja2.TemplateSyntaxError) else ""
            why = str(error) if isinstance(error, jinja2.TemplateError) else repr(error)
            raise NodeError(f"the template {path!r} cannot be used{line}", why=why) from None

    with usable():
        template = environment.get_template(Path(path).name)
    return render
