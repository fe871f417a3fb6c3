"""Redirects from former pages and anchors of the manual, to which released files link.

A server never sees the anchor of a link, so a script in every page resolves an anchor that the page
lacks. It takes the first of these that exists: the entry for the page and the anchor in
`redirects.txt`, the same anchor on the page's successor, the entry for the anchor alone, the only
page that has the anchor, or the successor itself. A section that moves under its old heading thus
needs no entry.
"""

import json
import re
from collections import defaultdict
from pathlib import Path

TABLE = Path(__file__).with_suffix(".txt")
REDIRECTS = dict(re.findall(r"^(\S+) (\S+)$", TABLE.read_text("utf-8"), re.MULTILINE))

SCRIPT = """(function (redirects, pagesByAnchor) {
  const docs = new URL("docs/", document.currentScript.src);
  const page = location.pathname.slice(docs.pathname.length).replace(/\\/(index.html)?$/, "");
  const anchor = location.hash.slice(1);
  if (!location.pathname.startsWith(docs.pathname) || document.getElementById(anchor)) return;
  const pages = pagesByAnchor[anchor] ?? [];
  const successor = redirects[page]?.split("#")[0];
  const place = redirects[`${page}#${anchor}`]
    || (pages.includes(successor) && `${successor}#${anchor}`)
    || redirects[`#${anchor}`]
    || (pages.length === 1 && `${pages[0]}#${anchor}`)
    || redirects[page];
  if (place) location.replace(new URL(place.replace(/#|$/, "/$&"), docs));
})"""

PAGE = """<!doctype html>
<meta charset="utf-8">
<title>Redirecting</title>
<link rel="canonical" href="{url}">
<script src="{root}redirects.js"></script>
<noscript><meta http-equiv="refresh" content="0; url={url}"></noscript>
<a href="{url}">Continue to the new page</a>
"""


def write_redirects(site: Path) -> None:
    """Add the script, and a page in place of each former page, to the built `site`."""
    docs = site / "docs"
    pages_by_anchor = defaultdict(list)
    for path in sorted(docs.glob("*/**/index.html")):
        for anchor in re.findall(r'<(?:h\d|a) id="([^"]+)"', path.read_text("utf-8")):
            pages_by_anchor[anchor].append(path.parent.relative_to(docs).as_posix())
    script = f"{SCRIPT}({json.dumps(REDIRECTS)}, {json.dumps(pages_by_anchor)});\n"
    (site / "redirects.js").write_text(script, "utf-8")
    for page, place in REDIRECTS.items():
        if "#" not in page:
            root = "../" * (page.count("/") + 2)
            url = f"{root}docs/" + re.sub("#|$", r"/\g<0>", place, count=1)
            (docs / page).mkdir(parents=True, exist_ok=True)
            (docs / page / "index.html").write_text(PAGE.format(root=root, url=url), "utf-8")
