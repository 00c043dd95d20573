#!/usr/bin/env python3
"""Runs the `sh` blocks of docs/guides/tutorial.md in one shell. The lines of a `text` block must appear, in order,
in the output of the block before it; … stands for anything.

Usage: run.py DIRECTORY, which has `cairn`, `sim` and `examples/`. The shell gets its own network and processes.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

SEPARATOR = "-- end of block --"

programs = Path(sys.argv[1]).resolve()
page = (Path(__file__).resolve().parents[2] / "docs/guides/tutorial.md").read_text()
blocks = re.findall(r"^```sh\n(.*?)^```\n(?:\n```text\n(.*?)^```)?", page, re.M | re.S)
assert sum(bool(expected) for _, expected in blocks) == page.count("```text") > 0
script = "ip link set lo up\n" + "".join(f"{commands}echo {SEPARATOR}\n" for commands, _ in blocks)
as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
shell = ["unshare", *as_root, "--net", "--pid", "--mount-proc", "--kill-child", "bash", "-ec", script]
with tempfile.TemporaryDirectory() as directory:
    done = subprocess.run(
        ["timeout", "--signal=KILL", "300", *shell],
        cwd=directory,
        env={"PATH": f"{programs}:{programs / 'examples'}:{os.environ['PATH']}", "HOME": directory},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
    )
print(done.stdout)
assert done.returncode == 0, f"block {done.stdout.count(SEPARATOR) + 1} ended with status {done.returncode}"
for (commands, expected), output in zip(blocks, done.stdout.split(SEPARATOR)[:-1], strict=True):
    lines = iter(output.splitlines())
    for wanted in expected.splitlines():
        pattern = ".*".join(map(re.escape, wanted.split("…")))
        assert any(re.fullmatch(pattern, line) for line in lines), f"no line {wanted!r} after:\n{commands}"
print(f"{len(blocks)} passed, 0 failed")
