"""Tests for the dashboard's static files."""

import re
from hashlib import sha256
from http.client import HTTPConnection

import trio

from coterie.agent.http.dashboard import STATIC_DIR
from tests.agent.http.served import served


def test_vendored_files_match_their_recorded_hashes():
    vendor = STATIC_DIR / "vendor"
    rows = re.findall(
        r"^\| `(\S+)` \|.*\((\S+)\) \| `(\w+)` \|$",
        (vendor / "README.md").read_text(),
        re.MULTILINE,
    )
    assert {name for name, *_ in rows} == {path.name for path in vendor.glob("*.mjs")}
    for name, license_file, digest in rows:
        assert sha256((vendor / name).read_bytes()).hexdigest() == digest, name
        assert (vendor / license_file).stat().st_size > 1000


def test_dashboard_has_no_external_resources_or_inline_code():
    for path in [*STATIC_DIR.glob("*.js"), *STATIC_DIR.glob("*.css"), *STATIC_DIR.glob("*.html")]:
        text = path.read_text()
        assert not re.search(
            r"https?://|innerHTML|@import|url\((?!#)|\sstyle=|<script>|<style", text
        ), path


async def test_static_files_have_correct_content_type_csp_and_etag():
    async with served() as address:

        def check():
            connection = HTTPConnection(address, timeout=20)

            def get(target, **headers):
                connection.request("GET", target, headers=headers)
                response = connection.getresponse()
                return response.status, response.headers, response.read()

            status, headers, body = get("/")
            assert (status, headers["content-type"]) == (200, "text/html; charset=utf-8")
            assert "default-src 'self'" in headers["content-security-policy"]
            assert "unsafe" not in headers["content-security-policy"]
            loaded = re.findall(r'(?:src|href)="([^"]+)"', body.decode())
            assert len(loaded) == 3
            for target in (*loaded, "dashboard/vendor/preact.mjs"):
                status, headers, body = get(f"/{target}")
                kind = {"css": "text/css", "svg": "image/svg+xml"}.get(
                    target[-3:], "text/javascript"
                )
                assert (status, headers["content-type"].partition(";")[0]) == (200, kind)
                assert get(f"/{target}", **{"If-None-Match": headers["etag"]})[::2] == (304, b"")
            for target in ("nothing.js", "vendor", "vendor/README.md", "../http/dashboard.py"):
                assert get(f"/dashboard/{target}")[0] == 404
            connection.close()

        await trio.to_thread.run_sync(check)
