#!/usr/bin/env python3
"""Checks that each fuzz target finds its planted crash, and then fuzzes the product with it.

One build serves both: it is of a copy of the sources, in which the variable PLANTED switches a crash on.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
WORK = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve() / "fuzz"
SOURCES = ["Cargo.toml", "build.rs", "crates", "proto", "ui", "fuzz", "tests/process/etcd-3.4.snapshot.gz"]
CRASHES: dict[str, dict[str, str]] = tomllib.loads((ROOT / "fuzz/planted.toml").read_text())
MESSAGE = "the planted crash"
# A target that needs longer for its crash has a corpus that is too poor.
SECONDS_MAX = 900
# By default, an input that never ends is reported only after twenty minutes or more.
COMMON_OPTIONS = ["-print_final_stats=1", "-timeout=60"]


def plant(file: str, text: bytes) -> bytes:
    """Returns a file's text with its crashes."""
    for target, crash in CRASHES.items():
        if crash["file"] != file:
            continue
        before = crash["before"].encode()
        if text.count(before) != 1:
            sys.exit(f"error: {target}: this does not occur once in {file}: {crash['before']}")
        is_on = f'std::env::var("PLANTED").is_ok_and(|it| it == "{target}")'
        text = text.replace(before, f'if ({crash["when"]}) && {is_on} {{ panic!("{MESSAGE}") }} '.encode() + before)
    return text


def build() -> Path:
    """Builds the targets from a copy of the sources, and returns their directory."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", *SOURCES]
    for file in subprocess.check_output(listing, cwd=ROOT, text=True).split("\0"):
        if not (ROOT / file).is_file():
            continue
        text = plant(file, (ROOT / file).read_bytes())
        copy = WORK / "sources" / file
        # An unchanged file keeps its time, so that Cargo does not build it again.
        if not copy.exists() or copy.read_bytes() != text:
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(text)
    # The address sanitizer would slow safe Rust down severalfold, and find nothing in it.
    options = ["--dev", "--sanitizer", "none", "--fuzz-dir", str(WORK / "sources/fuzz"), "--target-dir", str(WORK)]
    optimised = os.environ | {"CARGO_PROFILE_DEV_OPT_LEVEL": "1", "CARGO_PROFILE_DEV_LTO": "off"}
    subprocess.run(["cargo", "fuzz", "build", *options], cwd=ROOT, env=optimised, check=True)
    host = subprocess.check_output(["rustc", "--print", "host-tuple"], text=True).strip()
    return WORK / host / "debug"


def fuzz(program: Path, planted: str, *options: str) -> tuple[int, str]:
    """Runs a target from its starting corpus, and returns its exit status and its output."""
    with tempfile.TemporaryDirectory() as corpus:
        command = [str(program), corpus, f"-artifact_prefix={corpus if planted else WORK}/{program.name}-", *options]
        environment = os.environ | {"PLANTED": planted}
        done = subprocess.run([*command, *COMMON_OPTIONS], env=environment, capture_output=True)
    return done.returncode, done.stderr.decode(errors="replace")


def last(pattern: str, output: str) -> str:
    """The last number that libFuzzer has printed after this word."""
    return str(["?", *re.findall(pattern + r": (\d+)", output)][-1])


def check(program: Path, seed: int, seconds: int) -> bool:
    """Checks one target, and prints the result."""
    name = program.name
    status, output = fuzz(program, name, "-runs=0")
    if status != 0:
        print(f"{output[-4000:]}\n{name}: FAILED on its starting corpus, before any mutation")
        return False

    began = time.monotonic()
    _, output = fuzz(program, name, f"-seed={seed}", f"-max_total_time={SECONDS_MAX}")
    effort = f"{last('number_of_executed_units', output)} runs and {time.monotonic() - began:.0f} s"
    if MESSAGE not in output:
        print(f"{output[-4000:]}\n{name}: FAILED to find in {effort} that {CRASHES[name]['what']}")
        return False

    status, output = fuzz(program, "", f"-seed={seed}", f"-max_total_time={seconds}")
    if status != 0:
        print(f"{output[-4000:]}\n{name}: FAILED without a planted crash")
        return False
    runs = last("number_of_executed_units", output)
    print(f"{name}: found its crash after {effort}; without it, {runs} runs passed, over {last('cov', output)} edges")
    return True


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help="the default is all")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--seconds", type=int, default=60, help="how long each target runs without its crash")
    arguments = parser.parse_args()
    targets = sorted(path.stem for path in (ROOT / "fuzz/fuzz_targets").glob("*.rs"))
    if targets != sorted(CRASHES):
        parser.error(f"planted.toml must have one crash for each of {', '.join(targets)}")
    for name in arguments.targets:
        if name not in targets:
            parser.error(f"there is no target {name}; the targets are {', '.join(targets)}")
    if arguments.seconds < 1:
        parser.error(f"--seconds is {arguments.seconds}, and must be at least 1")

    programs = build()
    # libFuzzer takes 32 bits, and draws a seed of its own for 0.
    seed = arguments.seed % (2**31 - 1) or 1
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        results = pool.map(lambda name: check(programs / name, seed, arguments.seconds), arguments.targets or targets)
        return 0 if all(list(results)) else 1


if __name__ == "__main__":
    sys.exit(main())
