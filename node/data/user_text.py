"""Decodes the text files that users write by hand."""

import json
from io import BufferedReader, TextIOWrapper


def decode_text(content: bytes) -> str:
    """Decode UTF-8, or the UTF-16 that Windows PowerShell writes, and drop a byte-order mark."""
    return content.decode(json.detect_encoding(content))


def open_text(file: BufferedReader) -> TextIOWrapper:
    """Decode `file` like `decode_text`, but line by line. Line breaks stay as they are.

    A byte that is not valid UTF-8 becomes a surrogate, so that the caller can name its line.
    """
    return TextIOWrapper(file, json.detect_encoding(file.peek(4)), "surrogateescape", newline="")
