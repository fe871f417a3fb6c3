"""Reads and writes plan files.

A file contains a plan in JSON or TOML. The optional `found` table records the violated invariant,
the canary and the trace hash of the failing run. `tests/seeds/` has the plans that have exposed
bugs, and a test runs all of them.
"""

import json
import re
import tomllib
import unicodedata
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from coterie.sim.errors import SimError
from coterie.sim.plans.plan import Plan, PlanError, check_table

SAVED_PLANS_DIR = Path("tests/seeds")
"""The directory in which `coterie sim shrink` saves plans, relative to the working directory."""

PYTEST_ADVICE = "simulate an application with pytest and the fixture `simulated_cluster`"

MAX_FILE_BYTES = 16 * 1024 * 1024
"""The maximum size of a plan file. A larger file was almost certainly given by mistake."""

RESULT_FIELDS = ("invariant", "trace_hash", "canary")


@dataclass(frozen=True, slots=True)
class SavedPlan:
    """A plan and the recorded result of its run. Unknown fields are empty strings."""

    plan: Plan
    invariant: str = ""
    """The name of the invariant that the run violated."""
    trace_hash: str = ""
    """The trace hash of the run."""
    canary: str = ""
    """The name of the deliberate bug that was active during the run."""

    def to_data(self) -> dict[str, Any]:
        """Return the plan and the `found` table as plain data."""
        found = {name: getattr(self, name) for name in RESULT_FIELDS if getattr(self, name)}
        data = self.plan.to_data()
        return {"version": data.pop("version"), **({"found": found} if found else {}), **data}

    @classmethod
    def from_data(cls, data: Any) -> SavedPlan:
        """Parse the output of `to_data` or a bare plan. Raise `PlanError` if invalid."""
        if type(data) is not dict:
            raise PlanError(f"a plan must be a table, got {data!r}")
        found = data.get("found", {})
        check_table(found, "found", set(RESULT_FIELDS))
        if not all(type(value) is str for value in found.values()):
            raise PlanError(f"found must contain only strings, got {found!r}")
        plan = Plan.from_data({key: value for key, value in data.items() if key != "found"})
        return cls(plan, **found)

    def fits_toml(self) -> bool:
        """Return whether TOML can express the plan. A plan from a JSON file may contain `null`."""
        try:
            tomllib.loads(to_toml(self.to_data()))
        except tomllib.TOMLDecodeError:
            return False
        return True

    def save(self, path: Path) -> None:
        """Write the plan to `path`, as TOML if the suffix is `.toml` and as JSON otherwise."""
        text = self.text_for(path)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, "utf-8")

    def text_for(self, path: Path) -> str:
        """Return the text that `save` writes to `path`."""
        data = self.to_data()
        if is_toml(path) and not self.fits_toml():
            raise PlanError(f"{path}: TOML cannot express a value of this plan; try a .json file")
        return to_toml(data) if is_toml(path) else json.dumps(data, indent=1) + "\n"


def is_toml(path: Path) -> bool:
    """Return whether `path` has the suffix `.toml`, ignoring case."""
    return path.suffix.lower() == ".toml"


def load(path: Path) -> SavedPlan:
    """Read a plan file. Raise a `PlanError` that names the file if it is unreadable or invalid."""
    text = ""
    try:
        # Limit the read instead of checking the size, because a device may be endless.
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
        if len(content) > MAX_FILE_BYTES:
            raise SimError(f"larger than {MAX_FILE_BYTES} bytes, the maximum for a plan")
        # Some editors save files as UTF-16 or with a byte order mark.
        text = content.decode(json.detect_encoding(content))
        if not text.strip():
            raise SimError("is empty")
        data = tomllib.loads(text) if is_toml(path) else json.loads(text)
        if data == {}:
            raise SimError("has no settings; expected keys such as nodes, seconds and steps")
        return SavedPlan.from_data(data)
    except OSError as error:
        raise PlanError(f"{path}: cannot be read ({error.strerror or error})") from None
    except SimError as error:
        raise PlanError(f"{path}: {error}") from None
    # This covers a bad encoding, a syntax error, deep nesting and an integer with too many digits.
    except (ValueError, RecursionError) as error:
        raise PlanError(f"{path}: {_describe_parse_error(path, text, error)}") from None


def _describe_parse_error(path: Path, text: str, error: Exception) -> str:
    """Return the format in which `text` was read from `path`, what is wrong, and the remedy."""
    if path.suffix == ".py":
        return f"a plan is TOML or JSON, not Python; try: {PYTEST_ADVICE}"
    why = str(error)
    remedy = "correct the syntax"
    # Word processors and web pages replace quotes and spaces with lookalikes that are hard to spot.
    if position := re.search(r"line (\d+),? column (\d+)(?: \(char \d+)?\)$", why):
        line, column = map(int, position.groups())
        char = text.split("\n")[line - 1][column - 1 : column]
        why += "" if char.isascii() else f": {unicodedata.name(char, repr(char)).lower()}"
    if isinstance(error, UnicodeError):
        remedy = "save the file as UTF-8"
    elif why.startswith("Extra data") and re.match(r"\s*\{.*\}\s*\n\s*\{", text):
        why = "the file is JSON Lines, but a plan is a single object"
        remedy = "save one plan per file, or pass a seed to repeat a run from a sweep's results"
    elif is_toml(path) == text.lstrip().startswith("{"):
        other = "JSON" if is_toml(path) else "TOML"
        remedy += f", or give the file the suffix .{other.lower()} if it is {other}"
    return f"invalid {'TOML' if is_toml(path) else 'JSON'}: {why}; try: {remedy}"


# TOML output.


def to_toml(data: Mapping[str, Any]) -> str:
    """Format plain data as TOML, with one line per key and one line per step."""
    lines = []
    for key, value in data.items():
        if type(value) is list and value and type(value[0]) is dict:
            entries = [f"  {_toml_value(entry)}," for entry in value]
            lines += [f"{_toml_key(key)} = [", *entries, "]"]
        else:
            lines.append(f"{_toml_key(key)} = {_toml_value(value)}")
    return "\n".join(lines) + "\n"


def _toml_key(key: str) -> str:
    return key if re.fullmatch(r"[A-Za-z0-9_-]+", key) else _toml_string(key)


def _toml_value(value: Any) -> str:
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{_toml_key(k)} = {_toml_value(v)}" for k, v in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(_toml_value, value)) + "]"
    if isinstance(value, float):
        # Python spells `inf` and `nan` as TOML does, and JSON does not.
        return repr(value)
    return _toml_string(value) if isinstance(value, str) else json.dumps(value)


def _toml_string(text: str) -> str:
    """Return a TOML string literal. This is the JSON literal, except that DEL must be escaped."""
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")
