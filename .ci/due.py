#!/usr/bin/env python3
"""Runs the parts of .ci/long that have passed least recently, and keeps the record of when each has passed.

.ci/long calls this. The record is passed.tsv: a part, the time of its last pass, and the seconds that it took.
"""

import argparse
import fcntl
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

LONG = Path(__file__).resolve().with_name("long")
RECORD = LONG.with_name("passed.tsv")
# The time that a part is taken to need before it has ever passed.
UNKNOWN_SECONDS = 20 * 60


@dataclass
class Pass:
    """The last pass of a part. One that has never passed has an empty time, which sorts first."""

    when: str = ""
    seconds: int = UNKNOWN_SECONDS


def main() -> None:
    parser = argparse.ArgumentParser(prog=".ci/long", description=__doc__)
    action = parser.add_mutually_exclusive_group(required=True)
    action.add_argument("--for", dest="budget", metavar="TIME", type=parse_budget, help="run parts for so long")
    action.add_argument("--due", action="store_true", help="list the parts, the most overdue first")
    action.add_argument("--passed", nargs=2, metavar=("PART", "SECONDS"), help="record that a part has passed now")
    arguments = parser.parse_args()

    parts = subprocess.run([LONG, "--names"], stdout=subprocess.PIPE, text=True, check=True).stdout.split()
    # Parts may end at the same time. Each replaces the record, so the lock is on this script.
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        passes = read_record(RECORD.read_text() if RECORD.exists() else "", parts)
        if arguments.passed:
            part, seconds = arguments.passed
            passes[part] = Pass(datetime.now(UTC).strftime("%Y-%m-%dT%H:%MZ"), int(seconds))
            RECORD.with_suffix(".new").write_text(record_text(passes))
            RECORD.with_suffix(".new").replace(RECORD)
            return
    if arguments.due:
        for part in most_overdue_first(passes):
            last = passes[part]
            print(f"{part:<12} passed at {last.when}, in {last.seconds} s" if last.when else f"{part:<12} no record")
    else:
        if os.environ.get("STEPS"):
            parser.error("a part passes only with all its steps, so unset STEPS")
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        outcomes = run_due(passes, arguments.budget, run_part)
        for outcome, named in outcomes.items():
            print(f"{outcome}: {' '.join(named) or 'none'}")
        if "interrupted" in outcomes:
            sys.exit(130)
        if not outcomes["passed"] and not outcomes["failed"]:
            shortest = min(last.seconds for last in passes.values())
            sys.exit(f"error: no part fits into {arguments.budget} s; the shortest takes {shortest} s")
        sys.exit(1 if outcomes["failed"] else 0)


def run_part(part: str) -> bool:
    """Returns whether it has passed. An interrupt ends all its processes."""
    with subprocess.Popen([LONG, part], start_new_session=True) as process:
        try:
            return process.wait() == 0
        except KeyboardInterrupt:
            os.killpg(process.pid, signal.SIGTERM)
            raise


def parse_budget(text: str) -> int:
    match = re.fullmatch(r"(?:([0-9]{1,4})h)?(?:([0-9]{1,4})m)?", text)
    seconds = int(match[1] or 0) * 3600 + int(match[2] or 0) * 60 if match else 0
    if seconds == 0:
        raise argparse.ArgumentTypeError(f"'{text}' is not from 1 to 9999 minutes or hours, such as 45m or 1h30m")
    return seconds


def read_record(text: str, parts: list[str]) -> dict[str, Pass]:
    """Has an entry for each of the parts, and forgets those that no longer exist."""
    passes = {part: Pass() for part in parts}
    for number, line in enumerate(text.rstrip().splitlines(), start=1):
        match = re.fullmatch(r"(\S+)\t(\S+)\t([0-9]+)", line)
        if match is None:
            sys.exit(f"error: line {number} of .ci/passed.tsv is not a part, a time and seconds: {line!r}")
        if match[1] in passes:
            passes[match[1]] = Pass(match[2], int(match[3]))
    return passes


def record_text(passes: dict[str, Pass]) -> str:
    return "".join(f"{part}\t{last.when}\t{last.seconds}\n" for part, last in passes.items() if last.when)


def most_overdue_first(passes: dict[str, Pass]) -> list[str]:
    return sorted(passes, key=lambda part: passes[part].when)


def run_due(
    passes: dict[str, Pass], budget: int, run: Callable[[str], bool], clock: Callable[[], float] = time.monotonic
) -> dict[str, list[str]]:
    """Skips each part that would not end within the budget. A failure stops no other part."""
    outcomes: dict[str, list[str]] = {"passed": [], "failed": [], "no time for": []}
    began = clock()
    for part in most_overdue_first(passes):
        if int(clock() - began) + passes[part].seconds > budget:
            outcomes["no time for"].append(part)
            continue
        print(f"\n======> {part}", flush=True)
        try:
            outcomes["passed" if run(part) else "failed"].append(part)
        except KeyboardInterrupt:
            return outcomes | {"interrupted": [part]}
    return outcomes


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    try:
        main()
    except OSError as error:
        sys.exit(f"error: {error}")
