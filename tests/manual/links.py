#!/usr/bin/env python3
"""Checks that the links of all Markdown files, and the pages that messages name, lead to a file and a heading."""

import functools
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
FENCED = re.compile(r"^```.*?^```", re.M | re.S)


def tracked(*patterns: str) -> list[Path]:
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", *patterns]
    return [REPOSITORY / name for name in subprocess.check_output(command, cwd=REPOSITORY, text=True).splitlines()]


def anchors(page: str) -> set[str]:
    """The ids that GitHub and mdBook give to the headings."""
    found: set[str] = set()
    for heading in re.findall(r"^#+ (.*)", FENCED.sub("", page), re.M):
        name = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
        names = (f"{name}-{number}" if number else name for number in range(len(found) + 1))
        found.add(next(it for it in names if it not in found))
    return found


def links(page: str) -> list[str]:
    prose = re.sub(r"`[^`\n]*`", "", FENCED.sub("", page))
    return [it for it in re.findall(r"\]\(([^)\s]+)\)", prose) if not re.match(r"\w+:", it)]


@functools.cache
def anchors_of(path: Path) -> set[str]:
    return anchors(path.read_text())


def fault(source: Path, directory: Path, link: str) -> str | None:
    name, _, anchor = link.partition("#")
    target = (directory / name).resolve() if name else source
    if not target.exists():
        return "no such file"
    if anchor and anchor not in anchors_of(target):
        return "no such heading"
    return None


def faults() -> Iterator[str]:
    for page in tracked("*.md"):
        for link in links(page.read_text()):
            if why := fault(page, page.parent, link):
                yield f"{page.relative_to(REPOSITORY)}: {link}: {why}"
    for source in tracked("*.rs", "*.js", "*.proto", "*.yml", "*.toml", "*.service"):
        for link in re.findall(r"\bdocs/[\w/-]+\.md(?:#[\w-]+)?", source.read_text()):
            if why := fault(source, REPOSITORY, link):
                yield f"{source.relative_to(REPOSITORY)}: {link}: {why}"
    index = REPOSITORY / "docs/README.md"
    listed = {(index.parent / link).resolve() for link in links(index.read_text())}
    for page in tracked("docs/*.md"):
        if page != index and page not in listed:
            yield f"docs/README.md does not list {page.relative_to(REPOSITORY)}"


if __name__ == "__main__":
    found = list(faults())
    print(*found, f"{len(found)} broken links", sep="\n")
    sys.exit(bool(found))
