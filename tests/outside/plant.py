#!/usr/bin/env python3
"""plant.py DIRECTORY COMMAND...: plants each bug of bugs.toml in a copy of examples/tickets, and runs its test.

It prints the seed that has found each bug, and the faults that it needs. The variable BUGS selects some bugs.
"""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import TypedDict

FAULTS_MAX = 3


class Bug(TypedDict):
    says: str
    edits: list[list[str]]


def run_with(bug: Bug, directory: Path, command: list[str]) -> str:
    """Returns the test's output. The files are as before afterwards."""
    originals = {name: (directory / name).read_text() for name, _, _ in bug["edits"]}
    try:
        for name, old, new in bug["edits"]:
            text = (directory / name).read_text()
            if text.count(old) != 1:
                sys.exit(f"error: {name} has {old!r} {text.count(old)} times")
            (directory / name).write_text(text.replace(old, new))
        return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False).stdout
    finally:
        for name, text in originals.items():
            (directory / name).write_text(text)


def main() -> None:
    directory, command = Path(sys.argv[1]), sys.argv[2:]
    bugs: dict[str, Bug] = tomllib.loads(Path(__file__).with_name("bugs.toml").read_text())
    names = os.environ.get("BUGS", "").split() or list(bugs)
    failed = 0
    for name in names:
        output = run_with(bugs[name], directory, command)
        found = re.search(r"^seed (\d+) failed: .*?^it needs (\d+|no) .*?^timeline: ", output, re.MULTILINE | re.DOTALL)
        if found and bugs[name]["says"] in found[0] and (found[2] == "no" or int(found[2]) <= FAULTS_MAX):
            print(f"ok {name}: seed {found[1]}, {found[2]} faults\n{found[0].rpartition('repeat:')[0]}", flush=True)
        else:
            failed += 1
            print(f"FAILED {name}:\n{output[-3000:]}", flush=True)
    print(f"{len(names) - failed} passed, {failed} failed")
    sys.exit(failed > 0)


if __name__ == "__main__":
    main()
