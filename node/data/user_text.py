"""Decodes the text files that users write by hand."""

import json


def decode_text(content: bytes) -> str:
    """Decode UTF-8, or the UTF-16 that Windows PowerShell writes, and drop a byte-order mark."""
    return content.decode(json.detect_encoding(content))
