"""Which requests are answered at all: those of programs, and not those of web pages.

A page in a browser can send requests to every port of its machine, and its site can lead its own
name to it. Both HTTP interfaces of an agent refuse them by the rule here.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from ipaddress import ip_address
from urllib.parse import urlsplit

NAMES_KEPT = 256
"""The most hosts and origins of which it is kept what they mean."""

PORTS = {"http": 80, "https": 443}


def refusal(
    headers: Mapping[str, str],
    scheme: str,
    site: str | None = None,
    *,
    anywhere: bool,
    writes: bool = False,
) -> str:
    """Why a web page may have sent a request; empty when none has. `site` is what the request line
    names, and `anywhere` tells that the agent asks for tokens.

    A page of another site can lead its name to this machine: then ``Host`` has that name. Only with
    tokens, which such a page does not have, may it be any name. Browsers always send ``Host``;
    health checks over HTTP/1.0 do not. A page of another port, or of another site, has another
    ``Origin``, or is called cross-site by its browser. A link that is followed there may lead here,
    unless the request `writes`.
    """
    for name in () if anywhere else (site, headers.get("host")):
        if name and not _is_here(name):
            return (
                f"only programs of this machine are answered, and not those that call it {name!r}"
            )
    origin, fetched = headers.get("origin"), headers.get("sec-fetch-site", "none")
    if origin is None and fetched == "none":
        return ""  # no page sent it
    follows_link = origin is None and headers.get("sec-fetch-mode") == "navigate"
    if is_own_page(headers, scheme) or (follows_link and not writes):
        return ""
    return "web pages of other sites and ports are not answered"


def is_own_page(headers: Mapping[str, str], scheme: str) -> bool:
    """Whether a page of this agent sends a request. Browsers say so themselves, also where a proxy
    speaks TLS for the agent; but over plain HTTP between machines, they tell only where the page
    is.
    """
    site = headers.get("sec-fetch-site")
    if site is not None:
        return site == "same-origin"
    page = headers.get("origin", headers.get("referer", ""))
    return place(page) == place(f"{scheme}://{headers.get('host')}")


@lru_cache(NAMES_KEPT)
def place(url: str) -> tuple[str | None, int | None]:
    """The host and the port of a URL; None for what is none."""
    try:
        parts = urlsplit(url)
        return parts.hostname, parts.port or PORTS.get(parts.scheme)
    except ValueError:
        return None, None


@lru_cache(NAMES_KEPT)
def _is_here(site: str) -> bool:
    """Whether a host, with or without a port, is this machine by name or address."""
    host, _ = place(f"http://{site}")
    try:
        return host == "localhost" or ip_address(host or "").is_loopback
    except ValueError:
        return False


def cookie_name(headers: Mapping[str, str]) -> str:
    """The cookie that has the token. A browser keeps one set of cookies for all ports of a host."""
    _, port = place(f"http://{headers.get('host')}")
    return f"coterie-token-{port}"
