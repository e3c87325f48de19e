#!/usr/bin/env python3
"""Usage: site/build.py [BINARY]

Builds the manual as a site in target/site, and checks its links, anchors and images. The command reference comes from
the help of BINARY. Without BINARY, this compiles one. Unless the PATH has the pinned version of mdBook, this installs
it from conda-forge with micromamba, and exits 77 if that fails.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from book import Book
from commands import command_pages
from links import broken_links
from openapi import api_pages

# search.js and style.css depend on this version's search index and markup.
MDBOOK_VERSION = "0.5.2"
HERE = Path(__file__).resolve().parent
ROOT = HERE.parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()


def output_of(*command: str | Path) -> str:
    """Returns a command's output, or nothing if the program is missing."""
    if not shutil.which(command[0]):
        return ""
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout.strip()


def find_mdbook() -> str | Path:
    prefix = TARGET / "mdbook"
    installed = prefix / "bin/mdbook"
    wanted = f"mdbook v{MDBOOK_VERSION}"
    if output_of("mdbook", "--version") == wanted:
        return "mdbook"
    if output_of(installed, "--version") != wanted:
        shutil.rmtree(prefix, ignore_errors=True)
        output_of("micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", f"mdbook={MDBOOK_VERSION}")
    if output_of(installed, "--version") != wanted:
        print(f"site: put mdBook {MDBOOK_VERSION} on the PATH, or micromamba to install it", file=sys.stderr)
        sys.exit(77)
    return installed


def compile_binary() -> Path:
    command = ["cargo", "build", "--locked", "--features", "testing", "--target-dir", str(TARGET)]
    if subprocess.run(command, cwd=ROOT, check=False).returncode != 0:
        sys.exit("site: the binary does not compile")
    return TARGET / "debug/tollkeeper"


def main(arguments: list[str]) -> None:
    if len(arguments) > 1 or not all(os.path.isfile(argument) for argument in arguments):
        sys.exit(__doc__)
    mdbook = find_mdbook()
    binary = Path(arguments[0]).resolve() if arguments else compile_binary()
    book = Book(ROOT, command_pages(ROOT, binary) | api_pages(ROOT))

    source, site = TARGET / "site-source", TARGET / "site"
    shutil.rmtree(source, ignore_errors=True)
    book.write(source / "src")
    for name in ["book.toml", "search.js", "style.css"]:
        shutil.copy(HERE / name, source)
    built = subprocess.run([mdbook, "build", source, "--dest-dir", site], capture_output=True, text=True, check=False)
    if built.returncode != 0:
        sys.exit(built.stderr)

    # mdBook only warns about text that looks like an HTML tag, which then vanishes from the page.
    problems = [line for line in built.stderr.splitlines() if "WARN" in line] + broken_links(site)
    print(f"site: {len(book.pages)} pages, starting at {site / 'index.html'}")
    if problems:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main(sys.argv[1:])
