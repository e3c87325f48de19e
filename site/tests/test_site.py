"""Run with `python3 -m unittest discover -s site/tests`."""

import sys
import tempfile
import unittest
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from book import Book
from commands import entries
from links import broken_links
from openapi import Reference


class SiteTest(unittest.TestCase):
    def tree(self, files):
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for path, text in files.items():
            (root / path).parent.mkdir(parents=True, exist_ok=True)
            (root / path).write_text(text)
        return root

    def test_the_link_check_finds_missing_files_anchors_and_images(self):
        good = '<a href="../b.html#x"></a><a id="y" href="#y"></a><a href="https://example.com/z"></a>'
        bad = '<a href="../b.html#y"></a><a href="b.html"></a><img src="c.png">'
        site = self.tree({"d/a.html": good + bad, "b.html": '<h1 id="x">'})
        problems = ["no such anchor: ../b.html#y", "no such file: b.html", "no such file: c.png"]
        self.assertEqual(broken_links(site), [f"d/a.html: {problem}" for problem in problems])

    def test_the_sidebar_follows_the_index_and_source_files_get_pages(self):
        code = "`[no](p.toml)`\n\n```\n[no](p.toml)\n```\n"
        files = {
            "README.md": f"{code}[policy](p.toml#L1)",
            "p.toml": "schema = 1",
            "docs/README.md": "## Operate\n\n- [Runbook](run/README.md), with [a remark](../README.md)",
            "docs/run/README.md": "[disk](disk.md#full)",
            "docs/run/disk.md": "# Disks",
        }
        book = Book(self.tree(files), {})
        self.assertEqual(book.pages["README.md"], f"{code}[policy](files/p.toml.md)")
        self.assertEqual(book.copies, {"p.toml"})
        sidebar = ["- [Operate]()", "  - [Runbook](docs/run/README.md)", "    - [Disks](docs/run/disk.md)"]
        sidebar += ["- [Other files]()", "  - [`p.toml`](files/p.toml.md)"]
        self.assertEqual(book.summary().splitlines()[2:], sidebar)

    def test_both_layouts_of_the_help_are_read(self):
        text = "\n      --cost <N>\n          Units, as in\n          --cost 2\n\n  -h, --help  Print help\n"
        self.assertEqual(entries(text), [("--cost <N>", "Units, as in --cost 2"), ("-h, --help", "Print help")])

    def test_nested_fields_are_listed(self):
        row = {"type": "object", "required": ["id"], "properties": {"id": {"type": "string", "description": "A <b>."}}}
        lines = Reference({}).fields({"properties": {"rows": {"type": "array", "items": row, "maxItems": 2}}})
        expected = ["- **`rows`**: *array of object, at most 2 items.*", "  - **`id`**: *string, required.* A \\<b>."]
        self.assertEqual(lines, expected)
