"""Runs a separate pytest suite that uses the plugin."""

import subprocess
import sys
from pathlib import Path

WITHOUT_SLOW_PLUGINS = ("-p", "no:trio", "-p", "no:hypothesispytest", "-p", "no:anyio")
"""Options that disable third-party plugins, which would double the startup time."""


def suite(directory: Path, text: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Run `text` as a separate test suite, as a user of coterie would."""
    (directory / "pytest.ini").write_text("[pytest]\naddopts = --strict-markers -ra\n")
    (directory / "test_suite.py").write_text(text)
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-p", "no:schemathesis"]
    return subprocess.run(
        [*command, *options],
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
