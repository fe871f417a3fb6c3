"""Helpers that run the CLI in the test process and check its output and exit code."""

import pytest

from coterie.cli.command import main

Output = pytest.CaptureFixture[str]


def run(*arguments: str) -> int:
    """Run the CLI and return its exit code, even if argparse raises `SystemExit`."""
    try:
        return main(arguments)
    except SystemExit as error:
        return error.code if isinstance(error.code, int) else -1


def run_ok(capsys: Output, *arguments: str) -> str:
    """Run the CLI, assert that it succeeds with nothing on stderr, and return its stdout."""
    capsys.readouterr()
    code = run(*arguments)
    out, err = capsys.readouterr()
    assert (code, err) == (0, ""), f"exit code {code}: {err}"
    return out


def run_reporting(capsys: Output, *arguments: str) -> str:
    """Run a backup or restore, assert that it succeeds with a summary, and return its stdout."""
    capsys.readouterr()
    code = run(*arguments)
    out, err = capsys.readouterr()
    assert code == 0, err
    assert err.startswith("the backup holds "), err
    return out


def run_failing(capsys: Output, code: int, *arguments: str) -> str:
    """Run the CLI, assert that it exits with `code` and one error line, and return that line."""
    capsys.readouterr()
    assert run(*arguments) == code
    out, err = capsys.readouterr()
    assert out == ""
    assert err.startswith("coterie: ")
    assert err.count("\n") == 1
    assert err.endswith("\n")
    return err
