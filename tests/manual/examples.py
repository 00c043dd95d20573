#!/usr/bin/env python3
"""Runs the examples of the manual, and compares their output with the page. CONTRIBUTING.md says how to write one."""

import argparse
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
MARKER = "<!-- examples"
SEPARATOR = "-- end of step --"
PAGES_AT_ONCE = 3
PRELUDE = r"""
ip link set lo up; hostname w1
await() { until "$@" > /dev/null 2>&1; do sleep 0.2; done; }
has() { local wanted=$1; shift; "$@" | grep -- "$wanted"; }
one_node() {
    cairn dev --data-dir .w1 "$@" > .w1.log 2>&1 &
    await has online cairn worker list
}
busybox_image() {
    mkdir -p .root/bin; cp "$(which busybox)" .root/bin; ln -s busybox .root/bin/sh
    for name in httpd wget sleep; do ln -s busybox .root/bin/$name; done
    { umoci init --layout oci; umoci new --image oci:busybox; umoci insert --image oci:busybox .root /; } > /dev/null
}
three_nodes() {
    local join=--bootstrap number
    for number in 1 2 3; do
        cairn start --name w$number --data-dir .w$number --listen 127.0.0.1:740$((number - 1)) $join "$@" \
            > .w$number.log 2>&1 &
        await has "w$number.*online" cairn worker list
        join="--join 127.0.0.1:7400"
    done
    await has '^ *3 .*voter' cairn cluster status
}
"""
BLOCKS = re.compile(
    r"^<!-- examples:?(?P<hidden>.*?)-->"
    r"|^```sh\n(?P<script>.*?)^```\n(?:\n```text\n(?P<printed>.*?)^```)?"
    r"|^```console\n(?P<console>.*?)^```"
    r"|^```\w+\n(?P<content>(?:#|//) (?P<file>[\w.-]+\.\w+)\n.*?)^```"
    r"|^```.*?^```",
    re.M | re.S,
)
COMMAND = re.compile(r"^\$ (?P<command>(?:.*\\\n)*.*)\n(?P<printed>(?:(?!\$ ).*\n)*)", re.M)
# What differs between two runs. Each of these matches any other of its kind.
VOLATILE = [
    r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d(?::\d\d)?(?:\.\d+)?Z?",
    r"\b\d\d:\d\d:\d\d(?:\.\d+)?",
    r"(?<![\w.])(?:\d+(?:\.\d+)? ?(?:ms|s|m|min|h)\b ?)+",
    r"(?<![\w.])\d+(?:\.\d+)? ?(?:[KMGT]i?B?|kB|B|bytes)\b",
    r"(?<![0-9a-z])(?=[a-f]*\d)[0-9a-f]{8,}\b",
    r"\b2\d{4}\b",
    r"\b\d+%",
    r"\d{4}-\d\d-\d\d",
    r"\bCES?T\b",
    r"\b0\.\d+\.\d+\b(?![.:])",
    r"\binv_\w+",
    r"\bage1\w+",
    r"\bprocess \d+",
]


@dataclass
class Step:
    """Commands, and the lines that the page shows as their output."""

    commands: str
    expected: str = ""
    # Where the output stands in the page. Only a command of a `console` block has it, and only that may fail.
    span: tuple[int, int] | None = None


def steps_of(page: str) -> list[Step]:
    steps = []
    for block in BLOCKS.finditer(page):
        if block["hidden"] is not None:
            steps.append(Step(block["hidden"]))
        elif block["script"]:
            steps.append(Step(block["script"], block["printed"] or ""))
        elif block["console"]:
            for it in COMMAND.finditer(page, *block.span("console")):
                steps.append(Step(it["command"], it["printed"], it.span("printed")))
        elif block["file"]:
            name = block["file"]
            steps.append(Step(f"cat > {name} <<'END OF FILE'\n{block['content']}END OF FILE"))
    return steps


@contextmanager
def own_cgroup() -> Iterator[str]:
    """Yields the command that enters a new cgroup, if one can be made. Tasks' cgroups are named after process ids,
    which repeat from one page's namespace to the next."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    tops = [path for _, path, kind, *_ in mounts if kind == "cgroup2" and os.access(path, os.W_OK)]
    if not tops:
        yield ""
        return
    group = tempfile.mkdtemp(prefix="cairn-manual.", dir=tops[0])
    try:
        yield f"echo 0 > {group}/cgroup.procs"
    finally:
        subprocess.run(["find", group, "-type", "d", "-delete"], stderr=subprocess.DEVNULL)


def run(steps: list[Step], programs: Path) -> list[str]:
    """Returns the output of each step that has ended. They share one shell, with its own network and processes."""
    script = PRELUDE
    for step in steps:
        if step.span:
            script += f'{{ {step.commands}\n}} || echo "[exit status $?]"\n'
        else:
            script += f"{step.commands}\n"
        script += f"echo {SEPARATOR}\n"
    as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
    isolation = ["--net", "--uts", "--pid", "--mount-proc", "--kill-child"]
    with tempfile.TemporaryDirectory() as directory, own_cgroup() as enter:
        shell = ["unshare", *as_root, *isolation, "bash", "-ec", enter + script]
        path = f"{programs}:{programs / 'examples'}:{os.environ['PATH']}"
        done = subprocess.run(
            ["timeout", "--signal=KILL", "300", *shell],
            cwd=directory,
            env={"PATH": path, "HOME": directory, "TZ": "UTC", "REPOSITORY": str(REPOSITORY)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
    *outputs, rest = done.stdout.replace(directory, "/home/me").split(f"{SEPARATOR}\n")
    if len(outputs) < len(steps):
        raise AssertionError(f"status {done.returncode} of:\n{steps[len(outputs)].commands}\n{rest}")
    return outputs


def normalized(line: str) -> str:
    for number, pattern in enumerate(VOLATILE):
        line = re.sub(pattern, f" <{number}> ", line)
    return " ".join(line.split())


def mismatch(step: Step, output: str) -> str | None:
    """Each line of the page must be in the output, and … stands for anything. The order is free, because instances
    start concurrently. A failure must be shown."""
    lines = [normalized(line) for line in output.splitlines()]
    for wanted in step.expected.splitlines():
        if wanted.strip() == "…":
            continue
        pattern = ".*".join(map(re.escape, normalized(wanted).split("…")))
        found = next((line for line in lines if re.fullmatch(pattern, line)), None)
        if found is None:
            return f"no line {wanted!r}"
        lines.remove(found)
    if "[exit status" in output and "[exit status" not in step.expected:
        return "a failure"
    return None


def check(path: Path, programs: Path, updates: bool) -> list[str]:
    page = path.read_text()
    steps = steps_of(page)
    try:
        outputs = run(steps, programs)
    except AssertionError as error:
        return [f"{path}: {error}"]
    failures: list[str] = []
    for step, output in reversed(list(zip(steps, outputs))):
        why = mismatch(step, output)
        if updates and step.span and "…" not in step.expected and (why or not step.expected):
            shown = "".join(f"{line.rstrip()}\n" for line in output.splitlines())
            page = page[:step.span[0]] + shown + page[step.span[1]:]
        elif why:
            failures.insert(0, f"{path}: {why} after:\n{step.commands}\n{output}")
    if updates:
        path.write_text(page)
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory with `cairn`, `sim` and `examples/`")
    parser.add_argument("pages", type=Path, nargs="*", help="default: all that have examples")
    parser.add_argument("--update", action="store_true", help="write the real output into `console` blocks")
    options = parser.parse_intermixed_args()
    pages = options.pages or [it for it in sorted(REPOSITORY.glob("docs/**/*.md")) if MARKER in it.read_text()]
    with ThreadPoolExecutor(PAGES_AT_ONCE) as pool:
        results = list(pool.map(lambda page: check(page, options.programs.resolve(), options.update), pages))
    failed = [failures for failures in results if failures]
    for failures in failed:
        print(*failures, sep="\n")
    print(f"{len(results) - len(failed)} passed, {len(failed)} failed")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
