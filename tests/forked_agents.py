"""Starts agents by forking a server process that has already imported their modules.

The imports take half a second of CPU time, and the tests start hundreds of agents. After the fork,
an agent runs `cli/child_agent.py` as usual. Tests of the startup itself run the real command.
"""

import atexit
import ctypes
import json
import os
import socket
import subprocess
import sys

from coterie.cli.demo import cluster

start_unforked = cluster.spawn_agent
"""The unpatched function, for tests that change how an agent starts."""

SUBREAPER = 36
"""PR_SET_CHILD_SUBREAPER of prctl(2)."""

SERVER = """
import json, os, runpy, socket, sys
import coterie.cli.child_agent
from coterie.agent.daemon import import_server
import_server()
requests = socket.socket(fileno=int(sys.argv[1]))
while True:
    data, files, *_ = socket.recv_fds(requests, 2**20, 3)
    if not data:
        break
    if child := os.fork():
        os.waitpid(child, 0)
        for file in files:
            os.close(file)
        continue
    if agent := os.fork():  # its parent ends, and so that of this process takes it
        requests.send(b"%d" % agent)
        os._exit(0)
    requests.close()
    os.setsid()
    for stream, file in enumerate(files):
        os.dup2(file, stream)
        os.close(file)
    asked = json.loads(data)
    os.environ.clear()
    os.environ.update(asked["env"])
    os.chdir(asked["cwd"])
    sys.argv[1:] = asked["options"]
    del sys.modules["coterie.cli.child_agent"]
    runpy.run_module("coterie.cli.child_agent", run_name="__main__", alter_sys=True)
"""


class Server:
    """Forks agents, and exits with the test process."""

    def __init__(self):
        self.requests, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.libc = ctypes.CDLL(None)
        with theirs:
            command = [sys.executable, "-P", "-c", SERVER, str(theirs.fileno())]
            self.process = subprocess.Popen(command, pass_fds=[theirs.fileno()])
        atexit.register(self.close)

    def fork(self, files, **asked):
        """Fork an agent that becomes a child of this process, and return its pid."""
        self.libc.prctl(SUBREAPER, 1, 0, 0, 0)
        try:
            socket.send_fds(self.requests, [json.dumps(asked).encode()], files)
            agent = int(self.requests.recv(100))
            until_adopted(agent)
        finally:
            self.libc.prctl(SUBREAPER, 0, 0, 0, 0)
        return agent

    def close(self):
        self.requests.close()
        self.process.wait()


def until_adopted(agent):
    """Wait until this process has become the agent's parent."""
    while True:
        with open(f"/proc/{agent}/stat") as stat:
            if int(stat.read().rpartition(")")[2].split()[1]) == os.getpid():
                return


class Forked(subprocess.Popen):
    """The process handle of a forked agent."""

    server = None

    def _execute_child(self, args, *more):
        cwd, env = more[4], more[5]
        p2cread, _, _, c2pwrite, _, errwrite = more[9:15]
        if Forked.server is None:
            Forked.server = Server()
        files = [p2cread, c2pwrite, errwrite]
        self.pid = Forked.server.fork(files, options=args, env=env, cwd=cwd or os.getcwd())
        self._child_created = True
        os.close(p2cread)


def started(log, *options):
    """Start an agent, with the interface of the function in `cli/demo/cluster.py`."""
    env = {key: text for key, text in os.environ.items() if not key.startswith("COTERIE_")}
    return Forked([*options], stdin=subprocess.PIPE, stdout=log, stderr=log, env=env)
