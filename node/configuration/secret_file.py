"""Follows changes to a node's `secret_file`.

The node's next start will join the cluster with the secret in that file. A change to the file never
changes the keyring, so the node warns if the keyring lacks the new secret.

The node keeps track of that secret because `Node.keys.list` reports it, and `Node.keys.remove`
protects it from removal.
"""

import logging
from collections.abc import Callable
from contextlib import suppress

import trio

from coterie.gossip.encryption.keyring_sync import KeyringSync
from coterie.node.concurrency.node_lock import uninterrupted
from coterie.node.concurrency.worker_threads import run_in_thread_or_inline
from coterie.node.configuration.key_derivation import as_key, cluster_key
from coterie.node.configuration.secrets import FileSecret, file_version, read_file_secret
from coterie.node.errors import ConfigError
from coterie.node.logs.events import log_event

log = logging.getLogger("coterie")

CHECK_INTERVAL_SECONDS = 2.0


@uninterrupted
class SecretFileWatcher:
    """Rereads the file from which the configured secret came, if any."""

    def __init__(self, secret: str | bytes | None) -> None:
        self.secret = secret
        """The most recent configured secret."""
        self._last_error = ""

    def refresh(self) -> bool:
        """Reread the file if it was modified, and return whether it has a different secret."""
        previous = self.secret
        if not isinstance(previous, FileSecret) or previous.path is None:
            return False
        version = file_version(previous.path)
        if version == previous.version:
            return False
        try:
            # Opening a pipe would block the node.
            if version is None:
                raise ConfigError("secret_file", f"cannot read {str(previous.path)!r}")
            self.secret = read_file_secret(previous.path)
        except ConfigError as error:
            if str(error) != self._last_error:
                log.warning(
                    "keeping the configured secret: %s",
                    error,
                    extra=log_event("secret.unreadable", "reason"),
                )
            self._last_error = str(error)
            return False
        self._last_error = ""
        return self.secret != previous

    async def run(self, cluster: str | None, on_change: Callable[[bytes], str]) -> None:
        """Pass the key of each new secret to `on_change`, which may return a warning."""
        while isinstance(self.secret, FileSecret):
            await trio.sleep(CHECK_INTERVAL_SECONDS)
            if not self.refresh():
                continue
            secret = bytes(self.secret)
            if as_key(secret) is None:
                # Stretch the passphrase in a thread if possible. `cluster_key` caches the result.
                with suppress(RuntimeError):
                    await run_in_thread_or_inline(cluster_key, secret, cluster)
            text = "the configured secret has changed: %s"
            if problem := on_change(cluster_key(secret, cluster)):
                log.warning(text, problem, extra=log_event("secret.set", "reason"))
            else:
                log.info(
                    text, "it is valid in this cluster", extra=log_event("secret.set", "reason")
                )


def set_configured_key(keys: KeyringSync, key: bytes) -> str:
    """Record `key` as the configured secret, and return a warning unless it is valid."""
    keys.secret = key
    if key in keys.ring.secrets:
        return ""
    if keys.was_removed(key):
        return "it was removed from this cluster; try: use a valid secret"
    return (
        "this cluster does not know it, so after a restart this node would form a separate"
        " cluster; first run coterie keys add FILE"
    )
