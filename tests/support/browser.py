"""A headless Chromium, spoken to over a pipe: what a page does, and how it looks."""

from __future__ import annotations

import base64
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

BACKGROUND = "getComputedStyle(document.body).backgroundColor"
SMALLEST_TEXT = "Math.min(...[...document.querySelectorAll('svg text')].map(e => e.getBoundingClientRect().height))"
OUTSIDE = """[...document.querySelectorAll('svg text')].filter(e => {
  const text = e.getBoundingClientRect(), svg = e.closest('svg').getBoundingClientRect();
  return text.left < svg.left || text.right > svg.right || text.top < svg.top || text.bottom > svg.bottom;
}).map(e => e.textContent)"""


class Page:
    """One tab. `requests` and `complaints` grow while it is driven."""

    def __init__(self, write: int, read: int) -> None:
        self._write, self._read, self._buffer = write, read, b""
        self._number = 0
        self._session = ""
        self.requests: list[str] = []
        self.complaints: list[str] = []
        target = self._call("Target.createTarget", url="about:blank")["targetId"]
        self._session = self._call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        for domain in ("Page", "Network", "Log", "Runtime"):
            self._call(f"{domain}.enable")

    def open(self, path: Path, *, width: int, dark: bool) -> None:
        """Load a file as a screen of this width shows it."""
        self._call("Emulation.setDeviceMetricsOverride", width=width, height=900, deviceScaleFactor=1, mobile=False)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self._call("Emulation.setEmulatedMedia", features=[scheme])
        self._call("Page.navigate", url=path.as_uri())
        while self._next().get("method") != "Page.loadEventFired":
            pass

    def evaluate(self, script: str) -> Any:
        return self._call("Runtime.evaluate", expression=script, returnByValue=True)["result"].get("value")

    def screenshot(self) -> bytes:
        """The whole page, PNG."""
        shot = self._call("Page.captureScreenshot", captureBeyondViewport=True)
        return base64.b64decode(shot["data"])

    def _call(self, method: str, **parameters: Any) -> dict[str, Any]:
        self._number += 1
        message = {"id": self._number, "method": method, "params": parameters}
        os.write(
            self._write, json.dumps(message | ({"sessionId": self._session} if self._session else {})).encode() + b"\0"
        )
        while (answer := self._next()).get("id") != self._number:
            pass
        assert "result" in answer, answer
        result: dict[str, Any] = answer["result"]
        return result

    def _next(self) -> dict[str, Any]:
        while b"\0" not in self._buffer:
            chunk = os.read(self._read, 1 << 20)
            assert chunk, "Chromium has ended"
            self._buffer += chunk
        raw, _, self._buffer = self._buffer.partition(b"\0")
        message: dict[str, Any] = json.loads(raw)
        match message.get("method"):
            case "Network.requestWillBeSent":
                self.requests.append(message["params"]["request"]["url"])
            case "Log.entryAdded" | "Runtime.consoleAPICalled" | "Runtime.exceptionThrown":
                self.complaints.append(json.dumps(message["params"]))
        return message


@contextmanager
def browser(profile: Path) -> Iterator[Page]:
    """Where there is no Chromium the test is skipped, but not in `make ops-check`, which installs it."""
    found = shutil.which("chromium")
    if found is None and "GVM_STREAM_OPS_CHECK" not in os.environ:
        pytest.skip("chromium is not installed")
    assert found is not None, "chromium is not installed, and ops/install.sh installs it"
    command_read, command_write = os.pipe()
    answer_read, answer_write = os.pipe()
    speak = f'exec "$@" 3<&{command_read} 4>&{answer_write}'  # the descriptors that it takes
    process = subprocess.Popen(
        ["bash", "-c", speak, "bash", found, "--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage",
         "--hide-scrollbars", "--remote-debugging-pipe", f"--user-data-dir={profile}"],
        pass_fds=(command_read, answer_write),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )  # fmt: skip
    os.close(command_read)
    os.close(answer_write)
    try:
        yield Page(command_write, answer_read)
    finally:
        process.terminate()
        process.wait()
        os.close(command_write)
        os.close(answer_read)


def check_looks(path: Path, profile: Path) -> str:
    """Check that a page is legible and fetches nothing, in light and dark on desks and phones. Return its text."""
    looks = {}
    with browser(profile) as page:
        for width in (1280, 360):
            for dark in (False, True):
                page.open(path, width=width, dark=dark)
                page.evaluate("document.querySelectorAll('details.topic').forEach(one => one.open = true)")
                looks[width, dark] = page.screenshot(), page.evaluate(BACKGROUND)
                assert page.evaluate("document.documentElement.scrollWidth") == width
                assert page.evaluate(SMALLEST_TEXT) >= 10
                assert page.evaluate(OUTSIDE) == []
        assert set(page.requests) == {path.as_uri()}
        assert page.complaints == []
        text: str = page.evaluate("document.body.innerText")
    assert looks[1280, False][1] == looks[360, False][1] != looks[1280, True][1]
    assert len({png for png, _ in looks.values()}) == 4
    return text
