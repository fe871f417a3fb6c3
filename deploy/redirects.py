"""Redirects from the former pages of the manual, to which released files and messages link."""

import json

REDIRECTS = {
    "deploying": {
        "": "how-to/systemd.md",
        "a-service-of-systemd": "how-to/systemd.md",
        "containers": "how-to/kubernetes.md",
        "kubernetes": "how-to/kubernetes.md",
        "rolling-restarts": "how-to/upgrades.md",
        "upgrading": "how-to/upgrades.md#upgrading",
        "sealed-disks": "how-to/encryption-at-rest.md",
        "without-the-internet": "how-to/agents.md",
    },
    "diagnosing": {
        "": "how-to/troubleshooting.md",
        "the-doctor": "how-to/troubleshooting.md",
        "logs": "reference/log-events.md",
    },
    "grpc": {"": "reference/grpc.md"},
    "metrics": {
        "": "reference/metrics.md",
        "names": "reference/metrics.md",
        "alerts": "how-to/monitoring.md#alerts",
    },
    "operating": {
        "": "how-to/agents.md",
        "settings": "reference/settings.md",
        "the-command-line": "reference/cli.md",
        "upgrading": "how-to/upgrades.md#upgrading",
        "backups": "how-to/backups.md",
        "troubleshooting": "how-to/troubleshooting.md",
    },
    "protocol": {"": "explanation/failure-detection.md"},
    "releasing": {"": "how-to/releasing.md"},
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
