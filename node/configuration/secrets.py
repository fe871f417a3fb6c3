"""Reads the cluster secret and the disk keys, as editors and shells have saved them."""

import json
import re
import stat
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from coterie.node import platform
from coterie.node.configuration.key_derivation import KEY_PATTERN, as_key
from coterie.node.configuration.user_files import (
    expand_home,
    secret_as_utf8,
)
from coterie.node.errors import ConfigError, TransientConfigError
from coterie.node.logs.events import log_event
from coterie.node.logs.prefix import log

MAX_SECRET_FILE_BYTES = 65536

DISK_KEY_LINE_PATTERN = re.compile(rb"""(["']?)(?P<key>%b)\1\s*(#.*)?""" % KEY_PATTERN)
"""Matches a key from `coterie keygen`, optionally in quotes and followed by a comment."""


class FileSecret(bytes):
    """A secret that remembers its file, so that a running node can notice changes."""

    path: Path | None = None
    """The absolute path, or None if the file cannot be read again, as with a pipe."""
    version: object = None
    """The result of `file_version` just before the file was read."""
    is_durable: bool = False
    """Whether a start has found that this disk key needs no further flush. Forked children rely on
    this, because they cannot read the header of a database that their parent has open.
    """


def file_version(path: Path) -> object:
    """Return a value that changes with the regular file `path`, or None if it is missing."""
    with suppress(OSError, ValueError):
        status = path.stat()
        if stat.S_ISREG(status.st_mode):
            return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
    return None


def read_file_secret(path: object, field: str = "secret_file") -> FileSecret:
    """Read a secret like `read_secret`, and record where it came from."""
    file = Path(expand_home(str(path)))
    version = file_version(file)
    secret = FileSecret(read_secret(path, field))
    if version is not None:
        secret.path = file.absolute()
        secret.version = version
    return secret


def read_secret(path: object, field: str = "secret_file") -> bytes:
    """Read and normalize the secret in the file `path`. Errors name the setting `field`."""
    # The volume with the disk key may be mounted shortly after boot, so a retry can succeed.
    error_type = TransientConfigError if field == "disk_key_file" else ConfigError
    if not isinstance(path, str | Path):
        raise ConfigError(field, f"must be a path, got {path!r}")
    path = expand_home(str(path))
    try:
        with open(Path(path), "rb", opener=platform.open_file) as file:
            content = file.read(MAX_SECRET_FILE_BYTES + 1)
    except (OSError, ValueError) as error:
        # Do not print the value if the user passed the secret itself instead of a path.
        if as_key(str(path).encode()) is not None:
            remedy = f"run coterie keygen > secret, then pass --{field.replace('_', '-')} secret"
            raise error_type(field, "this is a secret, not a file", remedy=remedy) from None
        why = getattr(error, "strerror", None) or str(error)
        if isinstance(error, FileNotFoundError):
            why = platform.explain_missing_path(path) or why
        remedy = "check the path, or create the file with coterie keygen > FILE"
        raise error_type(field, f"cannot read {str(path)!r}", why=why, remedy=remedy) from None
    if len(content) > MAX_SECRET_FILE_BYTES:
        why = f"the maximum is {MAX_SECRET_FILE_BYTES:,} bytes"
        raise error_type(field, f"{str(path)!r} is too large for a secret", why=why)
    secret = normalize_secret(content)
    if not secret:
        raise error_type(field, f"{str(path)!r} is empty", remedy="run coterie keygen > FILE")
    if not any(secret) and "secrets" in (Path(path).name, Path(path).resolve().name):
        raise ConfigError(
            field,
            f"{str(path)!r} contains only zero bytes",
            why="coterie 0.7.0 overwrote a file named `secrets` in `data_dir`",
            remedy="copy the original from another host or from your own backup; if members have"
            " used the zeros as their secret, give all of them a new one",
        )
    if platform.is_world_readable(Path(path)):
        message = "secret_file: %s can be read by every user; try: %s"
        if field == "disk_key_file":
            message = "disk_key_file: %s can be read by every user; try: %s"
        command = platform.restrict_command(path)
        log.warning(message, path, command, extra=log_event("secret.exposed", path=path))
    return secret


def normalize_secret(content: str | bytes) -> bytes:
    """Normalize a secret by undoing what editors and shells do to text.

    This removes surrounding whitespace and a byte-order mark, and converts UTF-16 to UTF-8.
    """
    if isinstance(content, str):
        content = content.encode(errors="surrogateescape")
    encoding = json.detect_encoding(content)
    has_bom = encoding in ("utf-8-sig", "utf-16", "utf-32")
    with suppress(UnicodeDecodeError):
        text = content.decode(encoding)
        # Anything that is not printable text is a binary secret, and must not be re-encoded.
        if (has_bom or text.isascii()) and all(line.isprintable() for line in text.splitlines()):
            content = text.encode()
    return content.strip()


class DiskKeys(NamedTuple):
    """The contents of the ``disk_key`` setting."""

    keys: tuple[bytes, ...]
    """The keys and passphrases, in order."""
    annotated_lines: tuple[bytes, ...]
    """The lines in which a key has quotes, a comment or another encoding. Earlier releases used
    such a line as a passphrase, so existing data may be encrypted with it."""


def _key_lines(content: bytes) -> list[bytes]:
    lines = map(bytes.strip, content.splitlines())
    return [line for line in lines if line and not line.startswith(b"#")]


def parse_disk_keys(content: str | bytes | None) -> DiskKeys:
    """Split `content` into keys, one per line, and skip blank lines and comments.

    A passphrase may contain any character, so its line is never shortened.
    """
    lines = _key_lines(normalize_secret(content or b""))
    # `normalize_secret` leaves text with a tab in its original encoding, as if it were binary.
    raw = content.encode(errors="surrogateescape") if isinstance(content, str) else content or b""
    decoded = _key_lines(secret_as_utf8(raw))
    has_generated_key = any(map(DISK_KEY_LINE_PATTERN.fullmatch, decoded))
    key_lines = decoded if has_generated_key else lines
    keys = [
        match["key"] if (match := DISK_KEY_LINE_PATTERN.fullmatch(line)) else line
        for line in key_lines
    ]
    return DiskKeys(tuple(keys), tuple(line for line in lines if line not in keys))
