"""The settings of an agent that runs, read again after SIGHUP: some apply at once."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import fields, replace

from coterie.agent.command_handlers import Handlers, missing
from coterie.node import internal_api as inner
from coterie.node.config import Config
from coterie.node.errors import ConfigError
from coterie.node.log_events import log_event
from coterie.node.node import Node

log = logging.getLogger("coterie")

LIVE = frozenset(
    {
        "tags",
        "on_query",
        "on_event",
        "command_timeout",
        "services",
        "checks",
        "max_key",
        "max_value",
        "memory_limit",
        "disk_limit",
    }
)
"""The settings that a running agent can change. The others are part of how it is reached, or of
what it has agreed on with other members."""


class Reloading:
    """Compares the settings with those that the agent runs with."""

    def __init__(self, config: Config, read: Callable[[], Config]) -> None:
        """`read` returns the settings as they are now in the file, with the same options."""
        self._config = config
        self._read = read
        self._running: tuple[Node, Handlers] | None = None

    def begin(self, node: Node, handlers: Handlers) -> None:
        """The agent has started."""
        self._running = node, handlers

    def reload(self) -> None:
        """Read the settings, apply what can be changed, and log what has changed. If something is
        wrong with them, none is applied.
        """
        if self._running is None:
            log.warning(
                "the settings are not read again while the agent starts",
                extra=log_event("settings.refused"),
            )
            return
        try:
            new = self._read()
            names = [field.name for field in fields(Config)]
            changed = [n for n in names if getattr(new, n) != getattr(self._config, n)]
            self._apply(new, {name for name in changed if name in LIVE})
        except ConfigError as error:
            log.warning(
                "the settings stay as they were: %s",
                error,
                extra=log_event("settings.refused", "mistake"),
            )
            return
        known = {*LIVE, "secret"} if self._has_next_secret(new, changed) else LIVE
        live = [name for name in changed if name in known]
        log.info(
            "settings were read again; changed: %s",
            ", ".join(live) or "nothing",
            extra=log_event("settings.read", "changed"),
        )
        if waiting := [name for name in changed if name not in known]:
            log.warning(
                "a restart is needed for new settings: %s",
                ", ".join(waiting),
                extra=log_event("settings.waiting", "changed"),
            )

    def _has_next_secret(self, new: Config, changed: list[str]) -> bool:
        """Whether only the secret for the next start has changed, which `coterie keys list` shows.
        The cluster's own secrets change by `coterie keys`.
        """
        assert self._running is not None
        has_one = bool(self._config.secret and new.secret)
        if "secret" not in changed or "cluster" in changed or not has_one:
            return False
        if trouble := inner.change_next_secret(self._running[0], new.secret_bytes):
            log.warning(
                "the secret in the settings has changed: %s",
                trouble,
                extra=log_event("secret.set", "reason"),
            )
        self._config = replace(self._config, secret=new.secret)
        return True

    def _apply(self, new: Config, names: set[str]) -> None:
        assert self._running is not None
        node, handlers = self._running
        # Programs may have changed or removed a service of the settings, which then applies again.
        settings = {name: getattr(new, name) for name in names | {"services"}}
        inner.change_settings(node, settings)
        self._config = replace(self._config, **settings)
        handlers.follow_settings()
        for message in missing(new):
            log.warning("%s", message.text, extra=message.extra)
