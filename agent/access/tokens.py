"""The tokens with which clients of an agent show what they may do.

A token is 32 random bytes as text. The agent has a file with a line for each, and only hashes are
there, so the file lets nobody in. It needs no slow hash: random tokens cannot be guessed.
"""

from __future__ import annotations

import json
import logging
import re
import secrets
import tomllib
from collections.abc import Callable, Iterable, Iterator
from hashlib import sha256
from hmac import compare_digest
from pathlib import Path
from typing import Literal, NamedTuple, get_args

from coterie.node.errors import ConfigError
from coterie.node.log_events import log_event

log = logging.getLogger("coterie")

Scope = Literal["read", "write", "admin"]

SCOPES: tuple[Scope, ...] = get_args(Scope)
"""What a token allows, each what those before it allow too."""

MARK = "coterie_"
"""The beginning of every token, by which scanners for secrets know one."""

TOKEN_BYTES = 32

NEW = "coterie token new >> tokens"
"""What makes a token and its line."""


class Token(NamedTuple):
    """A line of the file."""

    name: str
    """What messages call it."""
    scope: Scope
    prefix: str
    """It is for names that begin so; empty: for everything."""
    digest: bytes

    def allows(self, scope: Scope) -> bool:
        """Whether its scope is this one, or has it."""
        return SCOPES.index(self.scope) >= SCOPES.index(scope)

    def refusal(self, scope: Scope, names: Callable[[], Iterable[object]]) -> str:
        """Why it does not allow something of this scope about these names; empty if it does."""
        if not self.allows(scope):
            return f"the token {self.name!r} is for {self.scope}, and this needs {scope}"
        for name in names() if self.prefix else ():
            if not (isinstance(name, str) and name.startswith(self.prefix)):
                return f"the token {self.name!r} is for names that begin with {self.prefix!r} alone"
        return ""

    def line(self) -> str:
        """It as a line of the file, which is TOML."""
        name = self.name if re.fullmatch("[A-Za-z0-9_-]+", self.name) else _quoted(self.name)
        prefix = f"prefix = {_quoted(self.prefix)}, " if self.prefix else ""
        return f'{name} = {{ scope = "{self.scope}", {prefix}sha256 = "{self.digest.hex()}" }}'


def new(scope: Scope, prefix: str = "", name: str = "") -> tuple[str, Token]:
    """A token as its client has it, and as the file has it. `ValueError` for what cannot be."""
    if prefix and scope == "admin":
        raise ValueError("an admin token is for the whole cluster, and has no prefix")
    for text in (prefix, name):
        if not text.isprintable():
            raise ValueError(f"{text!r} has characters that cannot be printed")
    secret = MARK + secrets.token_urlsafe(TOKEN_BYTES)
    digest = sha256(secret.encode()).digest()
    return secret, Token(name or f"token-{digest.hex()[:8]}", scope, prefix, digest)


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


class TokenFile:
    """The tokens in a file, which is read again when it has changed.

    At the start, `ConfigError` for a file with a mistake, or without tokens. Later, a line with a
    mistake is left out, and the log names it: a token whose line was removed must not go on working
    because of another line. A file without any token is refused then too, and the former ones stay
    valid: it may be about to be written. Where the file is gone, all tokens end.
    """

    def __init__(self, path: str | Path) -> None:
        self._path = Path(path)
        self._stamp = stamp(self._path)
        self._tokens: list[Token] = []
        for found in self._read():
            if isinstance(found, ConfigError):
                raise found
            self._tokens.append(found)
        if not self._tokens:
            raise ConfigError("http_tokens", f"{str(path)!r} has no tokens", remedy=NEW)

    def find(self, text: str) -> Token | None:
        """The token that a client has sent, if it is one. The time that this takes says nothing of
        the others.
        """
        self._read_if_changed()
        digest, found = sha256(text.encode(errors="replace")).digest(), None
        for token in self._tokens:
            if compare_digest(token.digest, digest):
                found = token
        return found

    def has(self, token: Token) -> bool:
        """Whether a token that was found is still there, as it was."""
        self._read_if_changed()
        return token in self._tokens

    def _read_if_changed(self) -> None:
        if (now := stamp(self._path)) == self._stamp:
            return
        self._stamp, tokens = now, []
        for found in self._read():
            if isinstance(found, ConfigError):
                log.error(
                    "%s; this is left out", found, extra=log_event("tokens.line_refused", "reason")
                )
            else:
                tokens.append(found)
        if not tokens and now is not None:
            log.warning(
                "%s has no tokens any more, so the former ones stay valid",
                self._path,
                extra=log_event("tokens.refused", "path"),
            )
            return
        self._tokens = tokens
        log.info(
            "%s was read again: tokens=%d",
            self._path,
            len(tokens),
            extra=log_event("tokens.read", "path", "count"),
        )

    def _read(self) -> Iterator[Token | ConfigError]:
        """The token of each line, or what is wrong with it. No error has the text of the line: it
        may be a token itself.
        """
        try:
            lines = self._path.read_text("utf-8-sig").splitlines()
        except (OSError, ValueError) as error:
            why = getattr(error, "strerror", None) or "it is no text"
            what = f"cannot read {str(self._path)!r}"
            yield ConfigError("http_tokens", what, why=why, remedy=NEW)
            return
        for number, line in enumerate(lines, 1):
            try:
                yield from _parsed(line)
            except ValueError as error:
                what = f"line {number} of {str(self._path)!r} is no token"
                yield ConfigError("http_tokens", what, why=str(error), remedy=NEW)


def _parsed(line: str) -> Iterator[Token]:
    """The token in a line, or none in an empty one. `ValueError` without any of its text."""
    try:
        entries = tomllib.loads(line)
    except tomllib.TOMLDecodeError:
        raise ValueError("it is not of the form NAME = { … }") from None
    for name, fields in entries.items():
        if not isinstance(fields, dict) or not fields.keys() <= {"scope", "prefix", "sha256"}:
            raise ValueError("it needs scope and sha256, and may have a prefix")
        scope, prefix, digest = (fields.get(key, "") for key in ("scope", "prefix", "sha256"))
        if scope not in SCOPES:
            raise ValueError(f"its scope is none of {', '.join(SCOPES)}")
        if not isinstance(prefix, str) or (prefix and scope == "admin"):
            raise ValueError("its prefix is no text, or its scope is admin")
        if not isinstance(digest, str) or not re.fullmatch("[0-9a-f]{64}", digest):
            raise ValueError("its sha256 has not 64 hexadecimal digits")
        yield Token(name, scope, prefix, bytes.fromhex(digest))


Stamp = tuple[int, ...] | None
"""What differs after each change of a file; None where there is no file."""


def stamp(path: Path) -> Stamp:
    """That of a file as it is now. It is to be taken before the file is read."""
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns
