"""Opens a report in Chromium."""

import shutil
import subprocess
from pathlib import Path

import pytest

CHROMIUM = shutil.which("chromium")
FLAGS = (
    "--headless --no-sandbox --disable-gpu --disable-quic --no-first-run --hide-scrollbars "
    "--disable-background-networking --disable-component-update --disable-sync "
    "--window-size=1600,900 --virtual-time-budget=10000"
).split()
needs_browser = pytest.mark.needs("chromium")


def browse(tmp_path: Path, path: Path, flag: str, *options: str) -> str:
    """Open `path` in Chromium and return the browser's output."""
    assert CHROMIUM is not None
    profile = f"--user-data-dir={tmp_path / 'profile'}"
    process = subprocess.run(
        [CHROMIUM, *FLAGS, profile, *options, f"{path.as_uri()}#{flag}"],
        check=True,
        capture_output=True,
        text=True,
        timeout=60,
    )
    return process.stdout
