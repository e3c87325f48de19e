"""Checks the built HTML, because mdBook does not check links, and its anchors can differ from GitHub's."""

import os
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit


class Page(HTMLParser):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.anchors.update(value for name, value in attrs if value and name == "id")
        self.links.update(value for name, value in attrs if value and name in ("href", "src"))


def broken_links(site: Path) -> list[str]:
    """Lists the links, images and scripts whose file or anchor is not in the site. Other sites are not checked."""
    files = {str(path) for path in site.rglob("*") if path.is_file()}
    pages = {file: Page(Path(file)) for file in sorted(files) if file.endswith(".html")}
    broken = []
    for file, page in pages.items():
        for link in sorted(page.links):
            url = urlsplit(link)
            if url.scheme:
                continue
            target = os.path.normpath(os.path.join(os.path.dirname(file), unquote(url.path))) if url.path else file
            if target not in files:
                broken.append(f"{os.path.relpath(file, site)}: no such file: {link}")
            elif url.fragment and target in pages and unquote(url.fragment) not in pages[target].anchors:
                broken.append(f"{os.path.relpath(file, site)}: no such anchor: {link}")
    return broken
