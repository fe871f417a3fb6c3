"""Reloads the configuration of a running agent on SIGHUP."""

import logging
from collections.abc import Callable
from dataclasses import fields, replace

from coterie.agent.command_handlers import CommandHandlers, missing_command_warnings
from coterie.node import internal_api
from coterie.node.configuration.config import Config
from coterie.node.coordination.handles import runtime_of
from coterie.node.discovery.conflicts import find_conflicts
from coterie.node.errors import ConfigError
from coterie.node.logs.events import log_event
from coterie.node.node import Node

log = logging.getLogger("coterie")

RELOADABLE_SETTINGS = frozenset(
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
"""The settings that can change without a restart. The remaining settings determine how the agent is
reached, or must agree with the other members.
"""


class ConfigReloader:
    """Compares the current configuration with the running one, and applies the differences."""

    def __init__(self, config: Config, read_config: Callable[[], Config]) -> None:
        """Create a reloader. `read_config` rereads the file and reapplies the flags."""
        self._config = config
        self._read_config = read_config
        self._running: tuple[Node, CommandHandlers] | None = None

    def attach(self, node: Node, handlers: CommandHandlers) -> None:
        """Enable reloading once the agent has started."""
        self._running = node, handlers

    def reload(self) -> None:
        """Read the configuration, apply the reloadable settings, and log what changed.

        If the new configuration is invalid, nothing is applied.
        """
        if self._running is None:
            log.warning(
                "cannot reload the settings while the agent is starting",
                extra=log_event("settings.refused"),
            )
            return
        node, handlers = self._running
        try:
            new = self._read_config()
            names = [field.name for field in fields(Config)]
            changed = [n for n in names if getattr(new, n) != getattr(self._config, n)]
            self._apply(node, handlers, new, set(changed) & RELOADABLE_SETTINGS)
        except ConfigError as error:
            log.warning(
                "cannot reload the settings: %s",
                error,
                extra=log_event("settings.refused", "mistake"),
            )
            return
        reloadable = set(RELOADABLE_SETTINGS)
        if self._reload_secret(node, new, changed):
            reloadable.add("secret")
        applied = [name for name in changed if name in reloadable]
        log.info(
            "reloaded the settings; changed: %s",
            ", ".join(applied) or "nothing",
            extra=log_event("settings.read", "changed"),
        )
        if needs_restart := [name for name in changed if name not in reloadable]:
            log.warning(
                "these settings require a restart: %s",
                ", ".join(needs_restart),
                extra=log_event("settings.waiting", "changed"),
            )

    def _reload_secret(self, node: Node, new: Config, changed: list[str]) -> bool:
        """Record a changed secret for the next start, and return whether there was such a change.

        This only affects what `coterie keys list` shows. The secrets that the cluster uses are
        rotated with `coterie keys`.
        """
        if "cluster" in changed or not (self._config.secret and new.secret):
            return False
        # The node follows its secret file by itself, so its secret may differ from both versions.
        internal_api.watch_secret_file(node, new.secret)
        problem = internal_api.set_configured_secret(node, new.secret_bytes)
        if "secret" not in changed:
            return False
        if problem:
            log.warning(
                "the configured secret has changed: %s",
                problem,
                extra=log_event("secret.set", "reason"),
            )
        self._config = replace(self._config, secret=new.secret)
        return True

    def _apply(self, node: Node, handlers: CommandHandlers, new: Config, names: set[str]) -> None:
        # Always reapply `services`, because an API client may have changed or removed a configured
        # service.
        settings = {name: getattr(new, name) for name in names | {"services"}}
        # `change_settings` begins with the tags, so find every other reason for a refusal first.
        combined = replace(self._config, **settings)
        scheduler = runtime_of(node).checks
        conflicts = find_conflicts(internal_api.peer(node), scheduler, new.services, new.checks)
        if conflict := next(conflicts, None):
            raise conflict.error
        internal_api.change_settings(node, settings)
        self._config = combined
        handlers.apply_settings()
        for message in missing_command_warnings(new):
            log.warning("%s", message.text, extra=message.extra)
