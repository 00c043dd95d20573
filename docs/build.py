#!/usr/bin/env python3
"""Builds the manual into a searchable site, in target/manual/book. It needs mdBook 0.5.

The site has the pages of docs/README.md in that order, and then the other files of the repository that they link to.
"""

import os
import re
import shutil
import subprocess
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[1]
BOOK = REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target") / "manual"
INDEX = REPOSITORY / "docs/README.md"
LINK = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+(?=[)#])")
IMAGES = {".png", ".svg"}


def staged(path: Path) -> Path:
    """Where a file stands among the site's sources. Source code and directories become pages."""
    relative = path.relative_to(REPOSITORY)
    if path.suffix in IMAGES:
        return relative
    # mdBook renames a README to index.html, but not the links to it.
    if path.is_dir() or path.name == "README.md":
        return (relative if path.is_dir() else relative.parent) / "index.md"
    return relative if path.suffix == ".md" else relative.with_name(f"{path.name}.md")


def text_of(path: Path) -> str:
    name = path.relative_to(REPOSITORY)
    if path.is_dir():
        return f"# {name}\n\n" + "".join(f"- `{it.name}`\n" for it in sorted(path.iterdir()))
    if path.suffix == ".md":
        return path.read_text()
    # A plain fence keeps mdBook from hiding the lines that start with #, as it does for Rust.
    return f"# {name}\n\n`````text\n{path.read_text()}`````\n"


def stage(path: Path, pages: list[Path]) -> None:
    """Copies a file and all that it links to, and adds the pages among them to `pages`."""
    target = BOOK / "src" / staged(path)
    if target.exists():
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix in IMAGES:
        shutil.copy(path, target)
        return
    pages.append(path)
    linked = []

    def relink(link: re.Match[str]) -> str:
        other = (path.parent / link[0]).resolve()
        if not other.exists():
            return link[0]
        linked.append(other / "README.md" if (other / "README.md").exists() else other)
        return os.path.relpath(staged(other), staged(path).parent)

    target.write_text(LINK.sub(relink, text_of(path)) if path.suffix == ".md" else text_of(path))
    for other in linked:
        stage(other, pages)


def summary(pages: list[Path]) -> str:
    lines = [f"[Manual]({staged(INDEX)})"]
    listed = {INDEX}
    for line in INDEX.read_text().splitlines():
        if line.startswith("## "):
            lines.append(f"\n# {line[3:]}\n")
        elif line.startswith("| ["):
            for title, link in re.findall(r"\[(.*?)\]\((.*?)\)", line.split("|")[1]):
                listed.add((INDEX.parent / link).resolve())
                lines.append(f"- [{title}]({staged((INDEX.parent / link).resolve())})")
    lines.append("\n# Files of the repository\n")
    lines += [f"- [{page.relative_to(REPOSITORY)}]({staged(page)})" for page in sorted(set(pages) - listed)]
    return "\n".join(lines) + "\n"


def main() -> None:
    shutil.rmtree(BOOK, ignore_errors=True)
    pages: list[Path] = []
    stage(INDEX, pages)
    (BOOK / "src/SUMMARY.md").write_text(summary(pages))
    shutil.copy(REPOSITORY / "docs/book.toml", BOOK)
    built = subprocess.run(["mdbook", "build", BOOK], check=True, stderr=subprocess.PIPE, text=True)
    # mdBook only warns of text that it takes for HTML, and then drops it from the page.
    if "WARN" in built.stderr:
        raise SystemExit(built.stderr)
    print(BOOK / "book/index.html")


if __name__ == "__main__":
    main()
