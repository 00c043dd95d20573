#!/usr/bin/env python3
"""Draws the table of aims in docs/reference/performance.md: benches/chart.py > docs/performance.svg"""

import re
from html import escape
from pathlib import Path

PAGE = Path(__file__).resolve().parents[1] / "docs/reference/performance.md"
WIDTH, LEFT, TOP, ROW, UNIT, TIMES_MAX = 760, 300, 58, 25, 64, 6
INK, GRID, BAR = "#1f2328", "#d8dee4", "#2f6fb3"


def text(x: float, y: float, content: str, anchor: str = "start", fill: str = INK) -> str:
    return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}" fill="{fill}">{escape(content)}</text>'


def box(x: float, y: float, width: float, height: float, fill: str) -> str:
    return f'<rect x="{x:g}" y="{y:g}" width="{width:g}" height="{height:g}" fill="{fill}"/>'


def bar(y: int, label: str, times: float, aim: float) -> list[str]:
    assert times <= TIMES_MAX, f"{label}: {times} is beyond the axis, which ends at {TIMES_MAX}"
    mark = box(LEFT + aim * UNIT - 1, y - 2, 2, 21, INK)
    return [
        text(LEFT - 10, y + 13, label, "end"),
        box(LEFT, y, times * UNIT, 17, BAR),
        text(LEFT + 6, y + 13, f"{times:.1f}×", fill="white"),
        mark if aim <= TIMES_MAX else text(LEFT + TIMES_MAX * UNIT + 6, y + 13, f"aim {aim:g}×"),
    ]


def main() -> None:
    table = PAGE.read_text().split("## Aims")[1].split("\n## ")[0]
    rows = re.findall(r"^\| (.+?) \| (\w+) \| ([\d.]+) \| ([\d.]+) \|", table, re.M)
    bottom = TOP + len(rows) * ROW
    parts = [
        box(0, 0, WIDTH, bottom + 30, "white"),
        text(LEFT, 22, "Times better than the peer, on the same two cores"),
        text(LEFT, 40, "1× is the peer; a mark is Cairn's aim", fill="#59636e"),
    ]
    for times in range(1, TIMES_MAX + 1):
        x = LEFT + times * UNIT
        parts += [box(x, TOP - 6, 1, bottom - TOP + 6, GRID), text(x, bottom + 16, f"{times}×", "middle")]
    for at, (measure, peer, found, aim) in enumerate(rows):
        parts += bar(TOP + at * ROW, f"{measure} ({peer})", float(found), float(aim))
    size = f'width="{WIDTH}" height="{bottom + 30}" viewBox="0 0 {WIDTH} {bottom + 30}"'
    print(f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13">')
    print(*parts, "</svg>", sep="\n")


if __name__ == "__main__":
    main()
