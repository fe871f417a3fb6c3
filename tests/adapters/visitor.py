"""A client of the test sites that keeps its cookies."""

import json
from http.cookiejar import CookieJar
from urllib.request import HTTPCookieProcessor, build_opener


class Visitor:
    """An HTTP client that keeps cookies, like a browser."""

    def __init__(self, port):
        self._site = f"http://127.0.0.1:{port}/"
        self._opener = build_opener(HTTPCookieProcessor(CookieJar()))

    def get(self, page=""):
        with self._opener.open(f"{self._site}{page}", timeout=60) as response:
            return json.load(response)
