"""Protection against cross-site request forgery (CSRF) and DNS rebinding.

Any web page can make the browser send requests to ports on the local host, and an attacker can
point the page's own domain name at that host. The agent's HTTP API and its Consul API both use the
checks in this module to reject such requests.
"""

import re
from collections.abc import Mapping
from functools import lru_cache
from ipaddress import ip_address
from urllib.parse import urlsplit

URL_CACHE_SIZE = 256

DEFAULT_PORTS = {"http": 80, "https": 443}


def origin_rejection(
    headers: Mapping[str, str],
    scheme: str,
    authority: str | None = None,
    *,
    allow_any_host: bool,
    writes: bool = False,
) -> str:
    """Return the reason to reject a request from a foreign web page, or "" to accept the request.

    After DNS rebinding, ``Host`` contains the attacker's domain, so only local names are accepted.
    The header may be absent: browsers always send it, but HTTP/1.0 health checks do not. A page
    from another site or port is recognized by its ``Origin`` or ``Sec-Fetch-Site`` header.

    Args:
        headers: The request headers, with lower-case names.
        scheme: "http" or "https".
        authority: The host and port in the request line, if any.
        allow_any_host: Accept any host name. This is safe only if the agent requires tokens,
            because a foreign page does not have a token.
        writes: The request changes state. A link on a foreign page may lead to the agent only if
            this is false.
    """
    if not allow_any_host:
        for name in (authority, headers.get("host")):
            if name and not _is_local_host(name):
                return f"invalid host {name!r}: only requests to a loopback address are accepted"
    origin = headers.get("origin")
    fetch_site = headers.get("sec-fetch-site", "none")
    if origin is None and fetch_site == "none":
        # The request did not come from a web page.
        return ""
    follows_link = origin is None and headers.get("sec-fetch-mode") == "navigate"
    if is_same_origin(headers, scheme) or (follows_link and not writes):
        return ""
    return "cross-origin requests from web pages are not allowed"


def is_same_origin(headers: Mapping[str, str], scheme: str) -> bool:
    """Return whether a request comes from a page that this agent served.

    ``Sec-Fetch-Site`` is preferred because it is also correct behind a proxy that terminates TLS.
    Browsers omit it for plain HTTP to a remote host, so ``Origin`` or ``Referer`` is the fallback.
    """
    fetch_site = headers.get("sec-fetch-site")
    if fetch_site is not None:
        return fetch_site == "same-origin"
    page_url = headers.get("origin", headers.get("referer", ""))
    return _host_and_port(page_url) == _host_and_port(f"{scheme}://{headers.get('host')}")


@lru_cache(URL_CACHE_SIZE)
def _host_and_port(url: str) -> tuple[str | None, int | None]:
    """Return the host and port of `url`, with None for a part that is missing or invalid."""
    try:
        parts = urlsplit(url)
        return parts.hostname, parts.port or DEFAULT_PORTS.get(parts.scheme)
    except ValueError:
        return None, None


@lru_cache(URL_CACHE_SIZE)
def _is_local_host(authority: str) -> bool:
    """Return whether `authority` (a host with an optional port) is `localhost` or a loopback IP.

    For a target with several addresses, gRPC clients send all of them, separated by commas.
    """
    if len(parts := re.split(",|%2[Cc]", authority)) > 1:
        return all(map(_is_local_host, parts))
    host, _ = _host_and_port(f"http://{authority}")
    try:
        return host == "localhost" or ip_address(host or "").is_loopback
    except ValueError:
        return False
