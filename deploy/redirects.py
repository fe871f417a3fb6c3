"""Redirects from the former pages of the manual, to which released files and messages link."""

import json

REDIRECTS = {
    "deploying": {
        "": "guide/agents.md#systemd",
        "a-service-of-systemd": "guide/agents.md#systemd",
        "containers": "how-to/kubernetes.md",
        "kubernetes": "how-to/kubernetes.md",
        "rolling-restarts": "how-to/upgrades.md",
        "upgrading": "how-to/upgrades.md#upgrading",
        "sealed-disks": "how-to/security.md#encryption-at-rest",
        "without-the-internet": "guide/agents.md",
    },
    "diagnosing": {
        "": "guide/troubleshooting.md",
        "the-doctor": "guide/troubleshooting.md",
        "logs": "reference/log-events.md",
    },
    "grpc": {"": "reference/grpc.md"},
    "metrics": {
        "": "reference/metrics.md",
        "names": "reference/metrics.md",
        "alerts": "guide/monitoring.md#alerts",
    },
    "operating": {
        "": "guide/agents.md",
        "settings": "reference/settings.md",
        "the-command-line": "reference/cli.md",
        "upgrading": "how-to/upgrades.md#upgrading",
        "backups": "how-to/backups.md",
        "troubleshooting": "guide/troubleshooting.md",
    },
    "protocol": {"": "explanation/failure-detection.md"},
    "releasing": {"": "how-to/extending.md#releasing"},
    "simulation": {
        "": "reference/simulator.md",
        "scenarios": "reference/simulator.md",
        "maelstrom": "reference/simulator.md",
    },
    "types": {"": "reference/types.md", "entries-that-end": "reference/types.md#expiry-ttl"},
    "wire": {"": "reference/wire-format.md"},
}
"""For each former page in `docs/`, the new place of each anchor. "" stands for any other anchor."""

TEMPLATE = """<!doctype html>
<meta charset="utf-8">
<title>Redirecting</title>
<link rel="canonical" href="{default}">
<script>
const target = {urls}[location.hash.slice(1)] || "{default}";
location.replace(target.includes("#") ? target : target + location.hash);
</script>
<noscript><meta http-equiv="refresh" content="0; url={default}"></noscript>
<a href="{default}">Continue to the new page</a>
"""


def redirect_pages() -> dict[str, str]:
    """Return the HTML of each redirect, by its path in the site."""
    pages = {}
    for name, targets in REDIRECTS.items():
        urls = {anchor: "../" + target.replace(".md", "/") for anchor, target in targets.items()}
        pages[f"docs/{name}/index.html"] = TEMPLATE.format(default=urls[""], urls=json.dumps(urls))
    return pages
