"""A pytest plugin that lets a long run continue with its failed and remaining tests.

With `--resume NAME`, the run records each test that passes, and leaves out those that an earlier
run with that name has recorded. The record is deleted once no test remains, so the next run is
complete again. A record is valid for one commit, because a green run must describe one version.
"""

import subprocess
from zlib import crc32

import pytest

PASSED_KEY = pytest.StashKey[list[str]]()
"""The node ids that had passed when this run began."""


def pytest_addoption(parser):
    parser.addoption("--resume", metavar="NAME", help="continue the unfinished run NAME")


def pytest_configure(config):
    if hasattr(config, "workerinput"):
        config.stash[PASSED_KEY] = config.workerinput["passed"]
    elif config.option.resume is None:
        config.stash[PASSED_KEY] = []
    else:
        record = Record(config)
        config.stash[PASSED_KEY] = record.read()
        config.pluginmanager.register(record)


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node):
    """Pass the list to a worker. One that replaces a crashed worker must collect the same tests."""
    node.workerinput["passed"] = node.config.stash[PASSED_KEY]


def pytest_collection_modifyitems(config, items):
    if passed := set(config.stash[PASSED_KEY]):
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in passed])
        items[:] = [item for item in items if item.nodeid not in passed]


class Record:
    """The file that lists the passed tests of an unfinished run."""

    def __init__(self, config):
        git = ["git", "rev-parse", "--short", "HEAD"]
        commit = subprocess.run(git, cwd=config.rootpath, capture_output=True, check=False).stdout
        # A run that `-k` has narrowed must not finish the record of the whole run.
        keyword = crc32(config.option.keyword.encode())
        name = f"{config.option.resume}-{commit.decode().strip()}-{keyword:x}"
        self._path = config.rootpath / "build" / "passed" / name
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._unfinished = set()
        """The tests that have passed their call, and still have to pass their teardown."""

    def read(self):
        return self._path.read_text("utf-8").splitlines() if self._path.exists() else []

    def pytest_report_header(self, config):
        if count := len(config.stash[PASSED_KEY]):
            return f"resuming after {count} passed tests; delete {self._path} to run them again"
        return None

    def pytest_runtest_logreport(self, report):
        if report.when == "call" and report.passed:
            self._unfinished.add(report.nodeid)
        elif report.when == "teardown" and report.nodeid in self._unfinished:
            self._unfinished.remove(report.nodeid)
            if report.passed:
                with self._path.open("a", encoding="utf-8") as file:
                    print(report.nodeid, file=file)

    def pytest_sessionfinish(self, session, exitstatus):
        has_resumed = bool(session.config.stash[PASSED_KEY])
        # The earlier run was interrupted after its last test.
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and has_resumed:
            session.exitstatus = pytest.ExitCode.OK
        if session.exitstatus == pytest.ExitCode.OK and not session.config.option.collectonly:
            self._path.unlink(missing_ok=True)
