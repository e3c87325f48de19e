"""Reads and writes the parts of Markdown that the site needs. All paths are relative to the repository's root."""

import posixpath
import re
from collections.abc import Callable

# Code is matched first, so that what looks like a link inside code stays as it is.
CODE_OR_LINK = re.compile(
    r"^ *(?P<fence>`{3,})[^`\n]*\n.*?^ *(?P=fence) *$"
    r"|(?P<ticks>`+)(?:(?!\n\n).)+?(?P=ticks)"
    r"|(?P<opening>\]\(|^\[[^\]\n]+\]: +)(?P<target>[^)\s]+)",
    re.MULTILINE | re.DOTALL,
)


def replace_links(text: str, page: str, replace: Callable[[str, str], str]) -> str:
    """Calls `replace` with the path and the `#anchor` of each link to another file, and links to the result."""

    def substitute(match: re.Match[str]) -> str:
        target = match["target"]
        if not target or ":" in target or target.startswith("#"):
            return match[0]
        path, separator, anchor = target.partition("#")
        return match["opening"] + relative(replace(resolve(path, page), separator + anchor), page)

    return CODE_OR_LINK.sub(substitute, text)


def resolve(link: str, page: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), link))


def relative(path: str, page: str) -> str:
    return posixpath.relpath(path, posixpath.dirname(page) or ".")


def escape(text: str, page: str) -> str:
    """Converts text whose only markup is backticks, and links the pages of the manual that the text names."""
    parts = re.split(r"(`[^`]+`)", text)
    for index in range(0, len(parts), 2):
        part = re.sub(r"[\\*<\[|]", r"\\\g<0>", parts[index])
        part = re.sub(r"(?<![\w-])--[a-z]+(-[a-z]+)*", r"`\g<0>`", part)
        parts[index] = link_named_pages(part, page)
    return "".join(parts)


def link_named_pages(text: str, page: str) -> str:
    named = r"(?<![\w/])(docs|protocol|clients)/[\w/.-]+\.md(#[\w-]+)?"
    return re.sub(named, lambda match: f"[{match[0]}]({relative(match[0], page)})", text)


def fenced(text: str, language: str) -> str:
    fence = "`" * max([3, *(len(ticks) + 1 for ticks in re.findall("`+", text))])
    return f"{fence}{language}\n{text.rstrip()}\n{fence}"


def title(text: str) -> str:
    heading = re.search(r"^# (.+)", text, re.MULTILINE)
    return heading[1] if heading else ""
