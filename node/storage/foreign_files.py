"""Recognizes a user's file that has the name of one of coterie's files.

An application may keep its own files in `data_dir`, so a name does not prove who created a file.
"""

import re
import stat
from pathlib import Path

from coterie.node import platform

EXAMINED_BYTES = 4096


def is_foreign(path: Path, pattern: bytes = b"") -> bool:
    """Return whether `path` exists, and is not a regular file in the format `pattern`.

    The regular expression must match all of the first `EXAMINED_BYTES`. An empty file is not
    foreign, because a crash or a full disk can leave any of coterie's files empty.

    Raises `OSError` if the file cannot be examined.
    """
    try:
        if not stat.S_ISREG(path.lstat().st_mode):
            return True
        with open(path, "rb", opener=platform.open_file) as file:
            start = file.read(EXAMINED_BYTES)
    except FileNotFoundError:
        return False
    return bool(start) and re.fullmatch(pattern, start, re.DOTALL) is None
