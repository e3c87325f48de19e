"""Generates the command reference from the binary's help, with one page for each top-level command."""

import re
import subprocess
import textwrap
from pathlib import Path

from markup import escape, fenced

OVERVIEW = "docs/reference/commands.md"
DIRECTORY = "docs/reference/commands"


def help_sections(binary: Path, words: list[str]) -> list[tuple[str, str]]:
    """Returns the heading and text of each part of a command's help. The description has no heading."""
    # The help shows the program's name, and the values of environment variables.
    command = ["tollkeeper", *words, "--help"]
    text = subprocess.run(command, executable=binary, env={}, capture_output=True, encoding="utf-8", check=True).stdout
    parts = ["", *re.split(r"^(Usage(?=: )|[A-Z][\w ,-]{0,40}(?=:\n  )):", text, flags=re.MULTILINE)]
    return list(zip(parts[::2], parts[1::2], strict=True))


def entries(text: str) -> list[tuple[str, str]]:
    """Splits a list of commands, arguments or options. A description follows its term, on that line or below."""
    found = []
    for entry in re.split(r"^(?: {2}(?=\S)| {6}(?=--))", text, flags=re.MULTILINE)[1:]:
        term, *rest = re.split(r"\n| {2,}", entry, maxsplit=1)
        found.append((term, " ".join(" ".join(rest).split())))
    return found


def subcommands(heading: str, text: str) -> list[tuple[str, str]]:
    is_list = heading.lower().endswith("commands")
    return [(name, summary) for name, summary in entries(text) if name != "help"] if is_list else []


def description(text: str, page: str) -> str:
    blocks = []
    for paragraph in text.strip("\n").split("\n\n"):
        is_indented = re.search(r"^  ", paragraph, re.MULTILINE)
        blocks.append(fenced(textwrap.dedent(paragraph), "text") if is_indented else escape(paragraph, page))
    return "\n\n".join(blocks)


def options(text: str, page: str) -> str:
    return "\n\n".join(
        f"`{term}`\n: " + escape(re.sub(r"\[env: (\w+)=?\]", r"[env: `\1`]", meaning), page)
        for term, meaning in entries(text)
        if not term.endswith(("--help", "--version"))
    )


def command(binary: Path, words: list[str], page: str) -> str:
    """Describes a command, followed by its subcommands."""
    blocks, children = [f"{'#' * len(words)} tollkeeper {' '.join(words)}"], []
    for heading, text in help_sections(binary, words):
        if not heading:
            blocks.append(description(text, page))
        elif heading == "Usage":
            blocks.append(fenced("\n".join(line.strip() for line in text.splitlines()), "text"))
        elif listed := subcommands(heading, text):
            children += [[*words, name] for name, _ in listed]
            anchor = "-".join(["#tollkeeper", *words])
            items = [f"- [`{name}`]({anchor}-{name}): {escape(summary, page)}" for name, summary in listed]
            blocks.append("\n".join(items))
        elif heading == "Arguments" or text.lstrip().startswith("-"):
            if definitions := options(text, page):
                blocks += [f"**{heading}**", definitions]
        else:
            blocks += [f"**{heading}**", fenced(textwrap.dedent(text).strip("\n"), "text")]
    return "\n\n".join(blocks + [command(binary, child, page) for child in children])


def command_pages(root: Path, binary: Path) -> dict[str, str]:
    pages = {OVERVIEW: (root / OVERVIEW).read_text(encoding="utf-8")}
    for heading, text in help_sections(binary, []):
        if listed := subcommands(heading, text):
            pages[OVERVIEW] += f"\n## {heading}\n\n| Command | Purpose |\n| --- | --- |\n"
        for name, summary in listed:
            page = f"{DIRECTORY}/{name}.md"
            pages[OVERVIEW] += f"| [`{name}`](commands/{name}.md) | {escape(summary, OVERVIEW)} |\n"
            pages[page] = command(binary, [name], page) + "\n"
    if len(pages) == 1:
        raise ValueError(f"the help of {binary} lists no commands")
    return pages
