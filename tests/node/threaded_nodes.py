"""Configures threaded nodes on loopback, and runs functions in forked children."""

import os
import signal

from coterie import Config
from coterie.node import internal_api


def config(name, *others, **settings):
    join = [str(other.address) for other in others]
    settings = {"bind": "127.0.0.1:0", "profile": "local", "join": join} | settings
    return Config(name=name, **{"data_dir": ":memory:"} | settings)


def change_settings(node, **settings):
    internal_api.call_on_node(node, lambda inner: internal_api.change_settings(inner, settings))


def in_child(function):
    """Run `function` in a forked child, and return the `repr` of its result, or its error as
    text.
    """
    out, into = os.pipe()
    child = os.fork()
    if not child:
        # A Python-level handler would not run if the child were deadlocked.
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(50)
        try:
            result = repr(function())
        except BaseException as error:  # noqa: BLE001  # reported to the parent
            result = f"{type(error).__name__}: {error}"
        os.write(into, result.encode())
        os._exit(0)
    os.close(into)
    with open(out) as answer:
        result = answer.read()
    os.waitpid(child, 0)
    return result
