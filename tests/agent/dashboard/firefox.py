"""Drives a headless Firefox through WebDriver BiDi, with the methods of `browser.Tab`."""

import json
import os
import subprocess
from contextlib import contextmanager

from websockets.sync.client import connect

from tests.agent.dashboard.browser import Tab
from tests.waiting import until

PREFERENCES = {
    # Every name resolves to loopback, so `elsewhere.test` works, and Firefox reaches nothing else.
    "network.dns.forceResolve": "127.0.0.1",
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "dom.ipc.processPrelaunch.enabled": False,
}

KEYS = {"Enter": "\ue006", "Tab": "\ue004", "Escape": "\ue00c", "ArrowDown": "\ue015"}
"""WebDriver's codes for the keys that type no character."""


@contextmanager
def firefox(directory):
    """Start Firefox with an empty profile in `directory`, and yield a `Firefox`."""
    lines = (
        f"user_pref({json.dumps(name)}, {json.dumps(value)});"
        for name, value in PREFERENCES.items()
    )
    (directory / "user.js").write_text("\n".join(lines))
    command = ["firefox-esr", "--headless", "--no-remote", "--remote-debugging-port=0"]
    with (directory / "log").open("wb") as log:
        environment = os.environ | {"HOME": str(directory)}
        process = subprocess.Popen(
            [*command, "--profile", directory], env=environment, stdout=log, stderr=log
        )
    try:
        server_file = directory / "WebDriverBiDiServer.json"
        until(lambda: server_file.exists() and server_file.read_text().endswith("}"), 120)
        port = json.loads(server_file.read_text())["ws_port"]
        with connect(f"ws://127.0.0.1:{port}/session", max_size=None, proxy=None) as socket:
            yield Firefox(socket)
    finally:
        process.terminate()
        process.wait()


class Firefox:
    """A BiDi session that also collects the pages' exceptions."""

    def __init__(self, socket):
        self.socket = socket
        self.last_id = 0
        self.console_errors = []
        self.command("session.new", capabilities={"alwaysMatch": {"acceptInsecureCerts": True}})
        self.command("session.subscribe", events=["log.entryAdded"])

    def command(self, method, **parameters):
        self.last_id += 1
        self.socket.send(json.dumps({"id": self.last_id, "method": method, "params": parameters}))
        while True:
            response = json.loads(self.socket.recv(timeout=60))
            if response.get("id") == self.last_id:
                assert "error" not in response, response
                return response["result"]
            if response.get("params", {}).get("type") == "javascript":
                self.console_errors.append({"exceptionDetails": response["params"]})

    def open(self, url, width=1440, height=960):
        """Open `url` in a new window, which no other test's page can hide."""
        context = self.command("browsingContext.create", type="window")["context"]
        tab = FirefoxTab(self, context)
        tab.set_viewport(width, height)
        tab.navigate(url)
        return tab


class FirefoxTab(Tab):
    def __init__(self, browser, context):
        self.browser = browser
        self.context = context

    def command(self, method, **parameters):
        return self.browser.command(method, context=self.context, **parameters)

    def close(self):
        self.command("browsingContext.close")

    def navigate(self, url):
        self.command("browsingContext.navigate", url=url, wait="interactive")

    def set_viewport(self, width, height):
        self.command("browsingContext.setViewport", viewport={"width": width, "height": height})

    def value(self, script):
        target = {"context": self.context}
        response = self.browser.command(
            "script.evaluate", expression=script, target=target, awaitPromise=True
        )
        assert response["type"] == "success", response
        return _plain(response["result"])

    def press_mouse(self, x, y, count):
        """Click at a point. Firefox itself counts the clicks, by their distance in time."""
        move = {"type": "pointerMove", "x": round(x), "y": round(y)}
        presses = [{"type": kind, "button": 0} for kind in ("pointerDown", "pointerUp")]
        self._perform("pointer", [move, *presses])

    def write(self, text):
        self.value(f"document.execCommand('insertText', false, {json.dumps(text)})")

    def press(self, key, code=0, repeats=0):
        kinds = ["keyDown"] * (1 + repeats) + ["keyUp"]
        self._perform("key", [{"type": kind, "value": KEYS.get(key, key)} for kind in kinds])

    def _perform(self, kind, actions):
        self.command(
            "input.performActions", actions=[{"type": kind, "id": kind, "actions": actions}]
        )


def _plain(result):
    value = result.get("value")
    return list(map(_plain, value)) if result["type"] == "array" else value
