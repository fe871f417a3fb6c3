"""Runs `coterie sim run` in the test process."""

import pytest

from coterie.cli.command import main


def run_cli(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str, str]:
    code = main(["sim", "run", *arguments])
    captured = capsys.readouterr()
    return code, captured.out, captured.err
