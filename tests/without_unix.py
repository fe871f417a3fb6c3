"""Hides what Windows lacks. `tests/test_platforms.py` installs this as `sitecustomize`."""

import importlib
import os
import select
import signal
import socket
import sys
import time

# These choose their implementation by `sys.platform`, so they must see the real system.
for name in (
    "asyncio concurrent.futures.process multiprocessing.popen_spawn_posix psutil subprocess trio"
).split():
    importlib.import_module(name)

for name in ("fcntl", "grp", "pty", "pwd", "resource", "syslog", "termios", "tty"):
    sys.modules[name] = None

HIDDEN = {
    os: "fork register_at_fork killpg setsid getpgid getuid geteuid getgid fchown fchmod chown"
    " mkfifo pread pwrite sched_getaffinity uname O_DIRECTORY O_NOFOLLOW O_NONBLOCK O_CLOEXEC",
    select: "poll epoll",
    signal: "SIGHUP SIGQUIT SIGKILL SIGUSR1 SIGUSR2 SIGTSTP SIGALRM SIGCHLD SIGPIPE SIGWINCH"
    " pthread_sigmask sigwaitinfo setitimer alarm",
    socket: "AF_UNIX",
    time: "clock_gettime clock_gettime_ns CLOCK_MONOTONIC",
}

# The standard library on Linux needs the originals, so only this project sees them missing.
for module, names in HIDDEN.items():
    hidden = {name: vars(module)[name] for name in names.split() if name in vars(module)}

    class Restricted(type(module)):
        def __getattribute__(self, name, hidden=hidden):
            if name in hidden and sys._getframe(1).f_globals["__name__"].startswith(
                ("coterie", "__main__")
            ):
                raise AttributeError(name)
            return super().__getattribute__(name)

    module.__class__ = Restricted
