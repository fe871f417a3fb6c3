"""Checks the flags of calls that destroy data or lock members out."""

from collections.abc import Collection

TRUE_SPELLINGS = ("true", "1", "yes", "on")


def check_flags(spellings: Collection[str] = TRUE_SPELLINGS, /, **flags: object) -> None:
    """Raise `TypeError` if one of `flags` is text or bytes, unless it is empty or in `spellings`.

    Any other text, such as ``"false"`` or a name, would turn the flag on.
    """
    for name, value in flags.items():
        is_spelled_true = isinstance(value, str) and value.strip().lower() in spellings
        if isinstance(value, str | bytes | bytearray) and value and not is_spelled_true:
            # The message omits the value, which may be a secret in the wrong position.
            raise TypeError(
                f"{name} must be a bool, got {type(value).__name__}; try: pass True or False"
            )
