"""Logs the warnings and membership events that a node's peer reports.

Only a node inside an application logs the members' joins, failures, recoveries and leaves here. An
agent logs them itself, and a temporary member on an orphan does not log them.
"""

import logging

from coterie import gossip
from coterie.gossip.effects import OperatorWarning
from coterie.node.context import NodeContext
from coterie.node.diagnosis.warning_messages import (
    ERROR_KINDS,
    GENERATED_SECRET_HINT,
    format_name_conflict,
    format_warning,
    port_hint,
)
from coterie.node.logs.hints import add_options_to_hints
from coterie.node.logs.members import MAJOR_EVENTS, log_member_event
from coterie.node.startup.options import StartOptions
from coterie.node.startup.resources import Resources

log = logging.getLogger("coterie")


class EffectLog:
    """Chooses the level and the hints of each message to suit the way in which the node runs."""

    def __init__(self, node: NodeContext, options: StartOptions, resources: Resources) -> None:
        self._node = node
        self._options = options
        self._resources = resources

    @property
    def _is_application_node(self) -> bool:
        return not (self._options.is_agent or self._options.is_recovering)

    def on_member_event(self, event: gossip.MemberEvent) -> None:
        """Log a name conflict, and in an application also a join, failure, recovery or leave."""
        if isinstance(event, gossip.NameConflict):
            text, extra = format_name_conflict(event)
            log.warning("%s", text, extra=extra)
        elif self._is_application_node and isinstance(event, MAJOR_EVENTS):
            log_member_event(event)

    def on_warning(self, warning: OperatorWarning) -> None:
        """Log `warning`, with hints that the operator can run as they are."""
        level = logging.ERROR if warning.kind in ERROR_KINDS else logging.WARNING
        # Both kinds mean that this member is leaving with data that no other member has. With "last
        # holder" the data stays on its disk, and with "last copy" the member has no disk.
        # When a local group shuts down, one process is always last, so do not warn about it.
        is_last = warning.kind == "last copy" or (
            warning.kind == "last holder"
            and not self._node.started_peer().components.roster.running_full_members()
        )
        if is_last and self._resources.group is not None:
            level = logging.INFO
        hint = port_hint(warning, self._node.config.cluster, self._resources.well_known_ports)
        is_generated = self._options.has_generated_secret and self._resources.group is None
        if warning.kind == "remote cannot decrypt" and is_generated:
            hint += GENERATED_SECRET_HINT
        text, extra = format_warning(warning, hint)
        # An agent cannot be reached with `--application`.
        if self._node.config.application is not None and self._is_application_node:
            text = add_options_to_hints(text, ["--application", self._node.config.application])
        log.log(level, "%s", text, extra=extra)
