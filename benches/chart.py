#!/usr/bin/env python3
"""Draws the summary of docs/reference/performance.md: benches/chart.py > docs/performance.svg"""

import math
import re
from html import escape
from pathlib import Path

PAGE = Path(__file__).resolve().parents[1] / "docs/reference/performance.md"
WIDTH, LEFT, TOP, ROW, DOUBLING = 760, 300, 58, 25, 68
AXIS = [0.25, 0.5, 1, 2, 4, 8, 16]
INK, GRID, WIN, LOSS = "#1f2328", "#d8dee4", "#2f6fb3", "#b3542f"


def text(x: float, y: float, content: str, anchor: str = "start", fill: str = INK) -> str:
    return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}" fill="{fill}">{escape(content)}</text>'


def box(x: float, y: float, width: float, height: float, fill: str) -> str:
    return f'<rect x="{x:g}" y="{y:g}" width="{width:g}" height="{height:g}" fill="{fill}"/>'


def position(times: float) -> int:
    """The axis is logarithmic, so that a loss is as long as a win by the same factor."""
    return round(LEFT + math.log2(times / AXIS[0]) * DOUBLING)


def bar(y: int, label: str, times: float) -> list[str]:
    assert AXIS[0] <= times <= AXIS[-1], f"{label}: {times} is beyond the axis, from {AXIS[0]} to {AXIS[-1]}"
    begin, end = sorted([position(1), position(times)])
    return [
        text(LEFT - 10, y + 13, label, "end"),
        box(begin, y, end - begin, 17, WIN if times >= 1 else LOSS),
        text(end + 6, y + 13, f"{times:.1f}×"),
    ]


def main() -> None:
    table = PAGE.read_text().split("## Summary")[1].split("\n## ")[0]
    rows = re.findall(r"^\| (.+?) \| (\w+) \| ([\d.]+) \|", table, re.M)
    bottom = TOP + len(rows) * ROW
    parts = [
        box(0, 0, WIDTH, bottom + 30, "white"),
        text(LEFT, 22, "Times better than the peer, on the same two cores"),
        text(LEFT, 40, "1× is the peer; to the left of it, Cairn is slower", fill="#59636e"),
    ]
    for times in AXIS:
        x = position(times)
        parts += [box(x, TOP - 6, 1, bottom - TOP + 6, GRID), text(x, bottom + 16, f"{times}×", "middle")]
    for at, (measure, peer, found) in enumerate(rows):
        parts += bar(TOP + at * ROW, f"{measure} ({peer})", float(found))
    size = f'width="{WIDTH}" height="{bottom + 30}" viewBox="0 0 {WIDTH} {bottom + 30}"'
    print(f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">')
    print(*parts, "</svg>", sep="\n")


if __name__ == "__main__":
    main()
