"""The settings and errors of a node that runs as an observer.

An observer, such as a script or a shell, often has the same settings as a running service, but does
not use the service's data directory. Until it reaches a full member, it therefore has none of the
service's data, and cannot tell that an entry does not exist.
"""

from dataclasses import replace

from coterie.gossip import Peer
from coterie.gossip.member import MAX_NAME_BYTES
from coterie.node.configuration.config import Config, HostName
from coterie.node.errors import CopiesUnreachable, NodeError

NAME_SUFFIX = "-observer"
"""Keeps an automatically named observer from taking the name of a worker that is restarting."""

NO_DATA_REASON = (
    "this observer has not reached a full member that has the data, and does not read `data_dir`"
)


def effective_config(config: Config) -> Config:
    """Return the settings to run with. An observer may have been given those of its service."""
    if not config.observer:
        return config
    name = config.name
    if isinstance(name, HostName) and NAME_SUFFIX not in name:
        host = name.encode()[: MAX_NAME_BYTES - len(NAME_SUFFIX)].decode(errors="ignore")
        name = HostName(host + NAME_SUFFIX)
    return replace(config, name=name, data_dir=None, disk_key=None, keep_rights=False)


class LostWritesError(NodeError):
    """An observer has left without handing off its writes."""

    def __init__(self) -> None:
        super().__init__(
            "the writes of this observer may be lost",
            why="no full member is known to have them, and an observer has no data directory",
            remedy="make sure that the service is reachable, then check or repeat the writes",
        )


def lacks_service(peer: Peer) -> bool:
    """Return whether `peer` is an observer without data that is alone, or is already ready."""
    components = peer.components
    if not components.observer.is_active or components.cluster_data.has_data():
        return False
    return peer.has_caught_up or not components.roster.running_full_members()


def require_service(peer: Peer, action: str) -> None:
    """Raise `CopiesUnreachable` if `peer` is an observer that has not reached its service."""
    if lacks_service(peer):
        raise CopiesUnreachable(
            f"cannot {action}",
            why=NO_DATA_REASON,
            remedy="start the service first",
        )


def unknown_entry_error(subject: str) -> NodeError:
    """Return the error for a missing entry that may be in the data directory of the service."""
    return NodeError(
        f"cannot tell whether {subject} exists",
        why=NO_DATA_REASON,
        remedy="start the service first, or skip the call if `node.config.observer` is true",
    )
