#!/usr/bin/env python3
"""Checks that every internal link in the built book points to an existing file and anchor.

    tools/scripts/check-links.py target/book
"""

import sys
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    """The anchors and links of a page."""

    def __init__(self, text):
        super().__init__()
        self.places, self.links = set(), []
        self.feed(text)

    def handle_starttag(self, tag, attributes):
        for name, value in attributes:
            if name == "id" or (tag == "a" and name == "name"):
                self.places.add(value)
            elif name in ("href", "src", "data-src") and value:
                self.links.append(value)


def main(book):
    # These generated pages only repeat links from other pages.
    own = {"404.html", "toc.html"}
    pages = {path: Page(path.read_text()) for path in book.rglob("*.html") if path.name not in own}
    broken, count = [], 0
    for path, page in pages.items():
        for link in page.links:
            parts = urlsplit(link)
            if parts.scheme or parts.netloc:
                continue
            count += 1
            target = (path.parent / unquote(parts.path)).resolve() if parts.path else path
            if target.is_dir():
                target /= "index.html"
            place = unquote(parts.fragment)
            # A fragment that contains `=` holds trace viewer parameters, not an anchor.
            is_place = place and "=" not in place and target in pages
            if not target.is_file() or (is_place and place not in pages[target].places):
                broken.append(f"{path.relative_to(book)}: {link}")
    print(f"{len(pages)} pages, {count} links, {len(broken)} broken")
    return "\n".join(broken)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).resolve()) or 0)
