"""Tests of command lines and job objects on Windows."""

import os
import subprocess
import sys

import pytest
import trio

from coterie.node import platform
from coterie.node.commands.command_runs import CommandRun
from coterie.node.discovery.check_runners import check_command
from coterie.node.logs.hints import install_command
from tests.waiting import eventually

pytestmark = pytest.mark.skipif(sys.platform != "win32", reason="tests the rules of Windows")

PARENT = """
import subprocess, sys
child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(60)"])
print(child.pid, flush=True)
if sys.argv[1:] != ["exit"]:
    child.wait()
"""


def python(code, *arguments):
    return platform.join_command([sys.executable, "-c", code, *arguments])


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (r'"C:\Program Files\a.exe"  C:\data\ x', [r"C:\Program Files\a.exe", "C:\\data\\", "x"]),
        (r'a "" b"c d"e', ["a", "", "bc de"]),
        (r'a\"b "c\\" d\\\"', ['a"b', "c\\", 'd\\"']),
        ("it's 'a b'", ["it's", "'a", "b'"]),
        (" ", []),
    ],
)
def test_command_is_split_as_a_c_program_splits_it(line, words):
    assert platform.split_command(line) == words


@pytest.mark.parametrize("line", ['a "b', r'"C:\data\"'])
def test_unbalanced_quote_is_rejected(line):
    with pytest.raises(ValueError, match="No closing quotation"):
        platform.split_command(line)


def test_quoted_words_reach_a_program_unchanged():
    words = ["", "a b", 'say "x"', "C:\\my data\\", '\\"', "it's", "a>=1"]
    line = python("import sys; print(sys.argv[1:])", *words)
    assert platform.split_command(line)[3:] == words
    assert subprocess.check_output(line, text=True).strip() == str(words)


def test_suggested_command_has_double_quotes():
    assert install_command("dns") == 'pip install "dnspython>=2.9"'


async def test_aborted_command_is_killed_with_its_child():
    psutil = pytest.importorskip("psutil")
    run = CommandRun(python(PARENT), is_query=False)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run.execute, {}, b"", 60)
        await eventually(lambda: run.output.first.endswith(b"\n"))
        child = psutil.Process(int(run.output.first))
        run.abort("timed out")
    child.wait(10)


async def test_child_of_a_finished_command_keeps_running():
    psutil = pytest.importorskip("psutil")
    run = CommandRun(python(PARENT, "exit"), is_query=False)
    await run.execute({}, b"", 60)
    child = psutil.Process(int(run.output.first))
    assert child.is_running()
    child.kill()


async def test_answer_is_utf8_without_carriage_returns():
    run = CommandRun(python("print(input().lower()); print('é')"), is_query=True)
    await run.execute({}, "Łukasz".encode(), 60)
    assert run.answer == "łukasz\né"


async def test_check_gets_its_arguments_unchanged():
    class Check:
        id = "check"
        timeout = 60
        command = (sys.executable, "-c", "import sys; print(sys.argv[1])", r"C:\my data")

    assert await check_command(Check) == ("passing", r"C:\my data")


def test_batch_file_on_the_path_is_found(tmp_path, monkeypatch):
    (tmp_path / "greet.cmd").write_bytes(b"@echo hello\r\n")
    monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    output = subprocess.check_output(platform.resolve_command(["greet"]))
    assert output.strip() == b"hello"


def test_output_is_read_as_utf8_or_else_in_the_oem_code_page():
    assert platform.decode_output("Müller".encode("oem")) == "Müller"
    assert platform.decode_output("Łuł".encode()[:-1]) == "Łu"


def test_shell_is_not_suggested_for_a_line_that_it_would_misread():
    assert platform.shell_advice("a && b") == 'use cmd /c "a && b"'
    assert ".bat" in platform.shell_advice('"my tools\\a" && b')


def test_program_on_the_path_wins_over_the_program_beside_the_interpreter(tmp_path, monkeypatch):
    (tmp_path / "python.exe").touch()
    monkeypatch.setenv("PATH", str(tmp_path))
    program, argument = platform.resolve_command(["python", "job.py"])
    assert ((tmp_path / "python.exe").samefile(program), argument) == (True, "job.py")
