"""Warns if a framework runs this process, but lacks a private name that coterie relies on.

The role of a process follows from the names of functions and variables on its call stack
(`process_family.py`). If gunicorn renamed `spawn_worker`, its forks would look like any others, and
its master would keep keys that no request processes. Nothing would fail, so only a warning can tell
the user.

A framework counts as running only if one of its functions is on the stack, or if it has created the
object in question. Importing a framework therefore causes no warning.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable, Mapping
from importlib.util import find_spec
from types import FrameType
from typing import Any, NamedTuple

from coterie.node.logs.events import log_event

log = logging.getLogger("coterie")


class Framework(NamedTuple):
    """What a warning says about a framework."""

    name: str
    distribution: str
    """What the user installs to get another version of the framework."""
    workaround: str


CELERY_WORKAROUND = "start the node on `worker_process_init`, and raise `worker_proc_alive_timeout`"
POOL_WORKAROUND = "start each worker's node in a task, with `observer=True` if it must take no work"

FRAMEWORKS = {
    "gunicorn": Framework("gunicorn", "gunicorn", "run gunicorn without --preload"),
    "celery": Framework("Celery", "Celery", CELERY_WORKAROUND),
    "billiard": Framework("Celery", "billiard", CELERY_WORKAROUND),
    "multiprocessing": Framework("multiprocessing", "Python", POOL_WORKAROUND),
    "concurrent": Framework("concurrent.futures", "Python", POOL_WORKAROUND),
}
"""The frameworks by top-level package. billiard is the process pool of Celery."""

_reported: set[tuple[str, str]] = set()
"""The missing name and the role of each warning of this process, or of its parent before a fork."""


def warn_unrecognized(missing: str, role: str, *, is_about_child: bool = False) -> None:
    """Warn once that the dotted name `missing` does not exist, and that `role` was assumed.

    The role is that of this process or, with `is_about_child`, of the child that it is forking.
    """
    if (missing, role) in _reported:
        return
    _reported.add((missing, role))
    framework = FRAMEWORKS[missing.partition(".")[0]]
    log.warning(
        "cannot recognize this version of %s (%s is missing), so %s is assumed to have the role"
        " %r; try: upgrade coterie, install an earlier version of %s, or %s",
        framework.name,
        missing,
        "the forked process" if is_about_child else "this process",
        role,
        framework.distribution,
        framework.workaround,
        extra=log_event(
            "framework.unrecognized", framework=framework.name, missing=missing, role=role
        ),
    )


def warn_of_renamed_functions(
    functions: Iterable[str], stack: Iterable[FrameType], role: str, *, is_about_child: bool = False
) -> None:
    """Warn of each of `functions` that a framework which is running in `stack` does not define.

    Each function is named `module.function`, without its class.
    """
    running = {frame.f_globals.get("__name__"): frame.f_globals for frame in stack}
    running_packages = {str(module).partition(".")[0] for module in running}
    for function in functions:
        module, _, name = function.rpartition(".")
        package = module.partition(".")[0]
        if module in running:
            if not _has_function(running[module], name):
                warn_unrecognized(function, role, is_about_child=is_about_child)
        elif package in running_packages and not _has_module(module):
            warn_unrecognized(module, role, is_about_child=is_about_child)


def _has_module(name: str) -> bool:
    """Return whether the module `name` has been imported, or could be imported."""
    try:
        return name in sys.modules or find_spec(name) is not None
    except ModuleNotFoundError:
        # The module's package is missing too.
        return False


def _has_function(namespace: Mapping[str, Any], name: str) -> bool:
    """Return whether `name` is in a module's `namespace`, or in one of the classes there."""
    classes = [value for value in list(namespace.values()) if isinstance(value, type)]
    return name in namespace or any(name in vars(each) for each in classes)
