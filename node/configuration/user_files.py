"""Interprets the paths and the text files that users write by hand.

Every CLI command imports this module, so it depends only on the standard library and `platform`.
"""

import errno
import json
import os
from contextlib import suppress
from pathlib import Path

from coterie.node import platform
from coterie.node.data.user_text import decode_text
from coterie.node.errors import ConfigError

MAX_FILE_BYTES = 16 * 1024 * 1024
"""The default size limit of a file that is read whole."""


def expand_home(path: str, base: str | Path = ".") -> str:
    """Replace a leading ``~`` or ``~user`` in `path` with the home directory.

    Raises:
        ConfigError: The path also exists literally in `base`, so it may mean either.
    """
    expanded = os.path.expanduser(path)
    literal = os.path.abspath(Path(base, path))
    if expanded != path and os.path.exists(literal):
        raise ConfigError(path, f"may mean {expanded!r} or {literal!r}", remedy="use a full path")
    return expanded


def read_bytes(path: str | Path, max_bytes: int = MAX_FILE_BYTES) -> bytes:
    """Read a whole file, device or pipe.

    Raises:
        OSError: The file cannot be read, or is larger than `max_bytes`.
    """
    # Limit the read instead of checking the size, because a device or a pipe may be endless.
    with open(path, "rb", opener=platform.open_file) as file:
        content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise OSError(errno.EFBIG, f"it is larger than {max_bytes:,} bytes", os.fspath(path))
    return content


def read_text(path: str | Path) -> str:
    """Read a text file. See `decode_text`.

    Raises:
        OSError: The file cannot be read, is too large, or is not text.
    """
    try:
        text = decode_text(read_bytes(path))
    except ValueError:
        text = "\0"
    if "\0" in text:
        raise OSError("not a text file, or a mix of UTF-8 and UTF-16")
    # Concatenated files have a byte-order mark at the start of each part.
    return text.replace("\ufeff", "")


def secret_as_utf8(content: bytes) -> bytes:
    """Convert `content` to UTF-8 without a byte-order mark. Return binary data unchanged."""
    # Stripping whitespace from UTF-16 may have removed half of the final line break.
    encoding = json.detect_encoding(content)
    size = len(content) - len(content) % 2 if encoding.startswith("utf-16") else len(content)
    with suppress(UnicodeDecodeError):
        text = content[:size].decode(encoding)
        if "".join(text.split()).isprintable():
            return text.encode()
    return content
