"""Collects the site's pages, and derives the sidebar from the manual's index, which is the only list of pages.

The site has every file that links lead to from the README, at its path in the repository. The project has no public
URL, so a link to a source file or a directory leads to a page that shows it.
"""

import posixpath
import re
import shutil
from pathlib import Path

from markup import fenced, relative, replace_links, resolve, title
from openapi import OVERVIEW, SPECIFICATION

HOME = "README.md"
INDEX = "docs/README.md"
# book.toml excludes this directory from the search.
FILES = "files"
IMAGES = (".png", ".svg", ".jpg", ".gif")


class Book:
    def __init__(self, root: Path, generated: dict[str, str]) -> None:
        self.root = root
        self.generated = generated
        self.pages: dict[str, str] = {}
        self.links: dict[str, list[str]] = {}
        """The pages that each page links to, in order."""
        self.copies: set[str] = set()
        self.file_pages: dict[str, str] = {}
        """The source file or directory that each page in FILES shows."""
        self.add(HOME)
        self.add(INDEX)

    def page_for(self, path: str) -> str:
        """Returns what a link to a path leads to on the site. A missing file is left for the link check to report."""
        file = self.root / path
        if path == SPECIFICATION:
            return OVERVIEW
        if path in self.generated or path.startswith("..") or not file.exists() or path.endswith((".md", *IMAGES)):
            return path
        if (file / "README.md").is_file():
            return posixpath.normpath(f"{path}/README.md")
        page = f"{FILES}/{path}.md"
        self.file_pages[page] = path
        return page

    def add(self, first: str) -> None:
        """Adds a page, and everything that its links lead to."""
        pending = [first]
        while pending:
            page = pending.pop()
            if page not in self.pages:
                self.pages[page] = self.convert(page)
                pending += self.links[page]

    def convert(self, page: str) -> str:
        links = self.links[page] = []

        def replace(path: str, anchor: str) -> str:
            is_download = path == self.file_pages.get(page) or (page, path) == (OVERVIEW, SPECIFICATION)
            target = path if is_download else self.page_for(path)
            exists = not target.startswith("..") and (self.root / target).is_file()
            if target in self.generated or target in self.file_pages or (exists and target.endswith(".md")):
                links.append(target)
            elif exists:
                self.copies.add(target)
            return target if target in self.file_pages else target + anchor

        return replace_links(self.read(page), page, replace)

    def read(self, page: str) -> str:
        if page in self.generated:
            return self.generated[page]
        if page not in self.file_pages:
            return (self.root / page).read_text(encoding="utf-8")
        path = self.file_pages[page]
        file = self.root / path
        if file.is_file():
            text = fenced(file.read_text(encoding="utf-8"), file.suffix[1:] or "text")
            return f"# `{path}`\n\n[Download this file]({relative(path, page)})\n\n{text}\n"
        # Subdirectories are only named, so that one link cannot pull in a whole source tree.
        entries = [
            f"- [`{entry.name}`]({relative(f'{path}/{entry.name}', page)})" if entry.is_file() else f"- `{entry.name}/`"
            for entry in sorted(file.iterdir())
            if not entry.name.startswith((".", "__pycache__"))
        ]
        return f"# `{path}/`\n\n" + "\n".join(entries) + "\n"

    def sections(self) -> dict[str, dict[str, str]]:
        """Returns the index's sections, with the label of each page whose link starts a list item."""
        sections: dict[str, dict[str, str]] = {}
        for section in re.split(r"^## ", self.pages[INDEX], flags=re.MULTILINE)[1:]:
            items = re.findall(r"^(?:-|\d+\.) \[(.+?)\]\(([^)#]+)\)", section, re.MULTILINE)
            pages = {resolve(link, INDEX): label for label, link in items}
            sections[section.partition("\n")[0]] = {page: label for page, label in pages.items() if page in self.pages}
        return sections

    def parent(self, page: str, listed: list[str]) -> str | None:
        """Chooses where to nest a page that the index omits: under the nearest listed page that links to it."""
        directory = posixpath.dirname(page)

        def closeness(candidate: str) -> tuple[int, int]:
            siblings = {link for link in self.links[candidate] if posixpath.dirname(link) == directory} - set(listed)
            return len(siblings), len(posixpath.commonpath([candidate, page]))

        if page in self.file_pages:
            return None
        candidates = [candidate for candidate in listed if page in self.links[candidate]]
        if page in self.generated:
            candidates = [candidate for candidate in candidates if candidate in self.generated]
        return max(candidates, key=closeness, default=None)

    def summary(self) -> str:
        sections = self.sections()
        listed = [page for pages in sections.values() for page in pages]
        unlisted = sorted(self.pages.keys() - {HOME, INDEX, *listed})
        parents = {page: self.parent(page, listed) for page in unlisted}

        def item(depth: int, page: str, label: str = "") -> str:
            return f"{'  ' * depth}- [{label or title(self.pages[page]) or page}]({page})"

        lines = [item(0, HOME, "Overview"), item(0, INDEX, "All pages")]
        for section, pages in sections.items():
            lines.append(f"- [{section}]()")
            for page, label in pages.items():
                lines.append(item(1, page, label))
                lines += [item(2, child) for child in dict.fromkeys(self.links[page]) if parents.get(child) == page]
        lines.append("- [Other files]()")
        lines += [item(1, page) for page, parent in parents.items() if parent is None]
        return "\n".join(lines) + "\n"

    def write(self, directory: Path) -> None:
        for path in [*self.pages, *self.copies]:
            (directory / path).parent.mkdir(parents=True, exist_ok=True)
        for path, text in (self.pages | {"SUMMARY.md": self.summary()}).items():
            (directory / path).write_text(text, encoding="utf-8")
        for path in self.copies:
            shutil.copyfile(self.root / path, directory / path)
