"""Drives a headless Chromium through the DevTools protocol."""

import base64
import json
import os
import shutil
import subprocess
import time
from contextlib import contextmanager, suppress

import pytest
from websockets.sync.client import connect

from tests.waiting import until

CHROMIUM = shutil.which("chromium")

FLAGS = (
    "--headless --disable-gpu --disable-quic --no-first-run --hide-scrollbars "
    "--disable-background-networking --disable-component-update --disable-sync "
    "--remote-debugging-port=0"
).split()

REMOTE_HOST_FLAG = "--host-resolver-rules=MAP elsewhere.test 127.0.0.1"
"""Makes the browser treat `elsewhere.test` as a remote host, although it resolves to loopback."""

needs_browser = pytest.mark.needs("chromium")


@contextmanager
def browser(directory):
    """Start Chromium with an empty profile in `directory`, and yield a `Browser`."""
    flags = [
        *FLAGS,
        REMOTE_HOST_FLAG,
        *(["--no-sandbox"] if os.geteuid() == 0 else []),
        f"--user-data-dir={directory}",
    ]
    port_file = directory / "DevToolsActivePort"
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen([CHROMIUM, *flags, "about:blank"], stdout=log, stderr=log)
    try:
        until(lambda: port_file.exists() and port_file.read_text().count("\n"))
        port, path = port_file.read_text().split()
        with connect(f"ws://127.0.0.1:{port}{path}", max_size=None, proxy=None) as socket:
            yield Browser(socket)
    finally:
        process.terminate()
        process.wait()


class Browser:
    """A DevTools connection that also collects the pages' exceptions and log entries."""

    def __init__(self, socket):
        self.socket = socket
        self.last_id = 0
        self.console_errors = []

    def command(self, method, session=None, **parameters):
        """Send a DevTools command and return its result."""
        self.last_id += 1
        message = {"id": self.last_id, "method": method, "params": parameters}
        self.socket.send(json.dumps(message | ({"sessionId": session} if session else {})))
        while True:
            response = json.loads(self.socket.recv(timeout=30))
            if response.get("id") == self.last_id:
                assert "error" not in response, response
                return response["result"]
            if response.get("method") in ("Runtime.exceptionThrown", "Log.entryAdded"):
                self.console_errors.append(response["params"])

    def open(self, url, width=1440, height=960, theme="light"):
        """Open `url` in a new tab."""
        target = self.command("Target.createTarget", url="about:blank")["targetId"]
        session = self.command("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        tab = Tab(self, target, session)
        for domain in ("Runtime", "Log", "Page"):
            tab.command(f"{domain}.enable")
        tab.set_viewport(width, height, theme)
        tab.navigate(url)
        return tab


class Tab:
    """A browser tab, with methods that imitate a user."""

    def __init__(self, browser, target, session):
        self.browser = browser
        self.target = target
        self.session = session

    def command(self, method, **parameters):
        return self.browser.command(method, self.session, **parameters)

    def close(self):
        self.browser.command("Target.closeTarget", targetId=self.target)

    def navigate(self, url):
        self.command("Security.setIgnoreCertificateErrors", ignore=True)
        self.command("Page.navigate", url=url)

    def reload(self):
        """Reload, and wait for the new page. A script fails if a navigation overtakes it."""
        self.value("window.isOld = true")
        self.command("Page.reload")

        def has_new_page():
            with suppress(AssertionError):
                return not self.value("window.isOld")

        until(has_new_page)

    def set_viewport(self, width, height, theme="light"):
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.command("Emulation.setDeviceMetricsOverride", **size)
        scheme = {"name": "prefers-color-scheme", "value": theme}
        self.command("Emulation.setEmulatedMedia", features=[scheme])

    def value(self, script):
        """Evaluate the JavaScript expression `script` in the page and return its value."""
        arguments = {"expression": script, "awaitPromise": True, "returnByValue": True}
        result = self.command("Runtime.evaluate", **arguments)
        assert "exceptionDetails" not in result, result["exceptionDetails"]
        return result["result"].get("value")

    def text(self, selector="body"):
        """Return the visible text of an element, or "" if there is no such element."""
        find = f"document.querySelector({json.dumps(selector)})"
        # SVG elements have no innerText.
        return self.value(f"{find}?.innerText ?? {find}?.textContent ?? ''")

    def wait_for_text(self, text, selector="body", seconds=30):
        deadline = time.monotonic() + seconds
        while text not in (shown := self.text(selector)):
            assert time.monotonic() < deadline, f"no {text!r} in {selector}: {shown}"
            time.sleep(0.02)

    def click(self, selector, text=""):
        """Click the center of the first element that matches `selector` and contains `text`.

        Wait until the element exists, has stopped moving and is not covered. Retry if the click
        misses because the layout changed.
        """
        find = f"""new Promise((done) => {{
            window.isHit = false;
            const note = ({{ target }}) => {{
                const hit = target.closest?.({json.dumps(selector)});
                window.isHit = Boolean(hit?.textContent.includes({json.dumps(text)}));
            }};
            document.addEventListener("click", note, {{ capture: true, once: true }});
            const all = [...document.querySelectorAll({json.dumps(selector)})];
            const one = all.find((each) => each.textContent.includes({json.dumps(text)}));
            if (!one) return done(null);
            one.scrollIntoView({{ block: "center" }});
            const middle = () => {{
                const {{ x, y, width, height }} = one.getBoundingClientRect();
                return [x + width / 2, y + height / 2];
            }};
            const [x, y] = middle();
            requestAnimationFrame(() => requestAnimationFrame(() => {{
                const [laterX, laterY] = middle();
                const top = document.elementFromPoint(x, y);
                done(x === laterX && y === laterY && one.contains(top) ? [x, y] : null);
            }}));
        }})"""

        def hit():
            if (point := self.value(find)) is None:
                return False
            self.press_mouse(*point, count=1)
            return self.value("window.isHit")

        until(hit, 20)

    def double_click(self, selector, text=""):
        """Click an element, and click the same point again once the page has reacted."""
        self.value("addEventListener('click', (e) => window.point = [e.clientX, e.clientY], true)")
        self.click(selector, text)
        x, y = self.value("new Promise((done) => setTimeout(done, 150, window.point))")
        self.press_mouse(x, y, count=2)

    def press_mouse(self, x, y, count):
        for kind in ("mousePressed", "mouseReleased"):
            self.command(
                "Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=count
            )

    def write(self, text):
        """Type `text` into the focused element."""
        self.command("Input.insertText", text=text)

    def press(self, key, code=0, repeats=0):
        """Press `key`, and hold it for a number of `repeats`."""
        text = {"text": "\r" if key == "Enter" else key} if key == "Enter" or len(key) == 1 else {}
        fields = {"key": key, "windowsVirtualKeyCode": code, **text}
        for number in range(1 + repeats):
            self.command("Input.dispatchKeyEvent", type="keyDown", autoRepeat=number > 0, **fields)
        self.command("Input.dispatchKeyEvent", type="keyUp", **fields)

    def screenshot(self, path):
        """Save the viewport as a PNG file."""
        path.write_bytes(base64.b64decode(self.command("Page.captureScreenshot")["data"]))


def open_new(tab, name, type_):
    """Open `name` as the given type. The name does not have to exist."""
    tab.click("#data [name=name]")
    tab.write(name)
    tab.value(f"document.querySelector('#data [name=type]').value = '{type_}'")
    tab.click("#data header button", "Open")
    tab.wait_for_text(name[:20], ".value-pane h3")


def field_value(tab, selector):
    return tab.value(f"document.querySelector({json.dumps(selector)}).value")
