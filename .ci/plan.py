#!/usr/bin/env python3
"""Prints the plan of .ci/quick: the crates to test, and the slower checks that the changed paths call for.

The crates follow from `cargo metadata`, and the rest from the rules in paths.toml. Every run first compares those rules
with the tree, so a renamed file or test cannot drop out of the plan unnoticed.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tomllib
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PROCESS_TESTS = "cargo test --features sim --test process -- --test-threads 4"
# The head of paths.toml explains the keys of a rule.
Rule = dict[str, list[str]]
# The names that exist, for each key of a rule other than `paths`.
Names = dict[str, set[str]]


@dataclass
class Crate:
    """A member of the workspace. Its folder is relative to the root."""

    name: str
    folder: Path
    dependencies: set[str] = field(default_factory=set)
    dev_dependencies: set[str] = field(default_factory=set)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--crates", action="store_true", help="print only the names of the crates to test")
    parser.add_argument("base", nargs="?", help="the commit to compare with")
    arguments = parser.parse_args()
    os.chdir(ROOT)

    crates = read_crates()
    try:
        rules: list[Rule] = tomllib.loads(Path(".ci/paths.toml").read_text()).get("rule", [])
    except tomllib.TOMLDecodeError as malformed:
        sys.exit(f"error: .ci/paths.toml: {malformed}")
    names = read_names(crates)
    listed = git_paths("ls-files", "--cached", "--others", "--exclude-standard")
    files = [path for path in listed if Path(path).exists()]
    if errors := check_rules(rules, files, names):
        sys.exit("\n".join(f"error: .ci/paths.toml: {error}" for error in errors))

    base = choose_base(arguments.base)
    paths = changed_paths(base)
    wanted = apply_rules(rules, paths, names)
    tested = " ".join(sorted(crates_to_test(crates, paths) | wanted["crates"]))
    if arguments.crates:
        print(tested)
        return
    print(f"Paths changed since {base[:8]}: {len(paths)}")
    print(f"Crates to test: {tested or 'none'}")
    if commands := further_commands(wanted, names):
        print("These paths also call for the following, which .ci/quick does not run:", *commands, sep="\n  ")


def output(*command: str) -> str:
    result = subprocess.run(command, stdout=subprocess.PIPE, text=True)
    if result.returncode != 0:
        sys.exit(f"error: `{' '.join(command)}` has failed")
    return result.stdout


def git_paths(verb: str, *arguments: str) -> list[str]:
    return output("git", verb, "-z", *arguments).split("\0")[:-1]


def read_crates() -> list[Crate]:
    crates = []
    for package in json.loads(output("cargo", "metadata", "--no-deps", "--format-version=1"))["packages"]:
        crate = Crate(package["name"], Path(package["manifest_path"]).parent.relative_to(ROOT))
        for dependency in package["dependencies"]:
            if dependency["kind"] == "dev":
                crate.dev_dependencies.add(dependency["name"])
            else:
                crate.dependencies.add(dependency["name"])
        crates.append(crate)
    return crates


def read_names(crates: list[Crate]) -> Names:
    modules = Path("tests/process").glob("*.rs")
    # Without an argument, .ci/long prints an error and then one part on each line.
    parts = subprocess.run([".ci/long"], capture_output=True, text=True).stderr.splitlines()[1:]
    return {
        "crates": {crate.name for crate in crates},
        "process": {path.stem for path in modules if re.search(r"#\[(tokio::)?test\b", path.read_text())},
        "long": {re.sub(r"-1$", "-N", line.split()[0]) for line in parts},
        "steps": set(re.findall(r'^step "(.+?)"', Path(".ci/run").read_text(), re.MULTILINE)),
    }


def check_rules(rules: list[Rule], files: list[str], names: Names) -> list[str]:
    """Reports what the rules name but the tree lacks, and what the tree has but no rule names."""
    errors = []
    uncovered = set(files)
    for rule in rules:
        for pattern in rule["paths"]:
            matched = {path for path in files if fnmatchcase(path, pattern)}
            if not matched:
                errors.append(f"no file matches {pattern}")
            uncovered -= matched
        for key in sorted(rule.keys() - {"paths"}):
            if key not in names:
                errors.append(f"a rule has the unknown key `{key}`")
                continue
            for name in sorted(set(rule[key]) - names[key] - {"*"}):
                errors.append(f"`{key}` names {name}, which does not exist")
    for path in sorted(uncovered):
        # Stray files beside the sources need no rule, but a new crate or test suite does.
        if path.startswith(("crates/", "tests/")):
            errors.append(f"no rule matches {path}")
    for key in ("process", "long"):
        named = {name for rule in rules for name in rule.get(key, [])}
        for name in sorted(names[key] - named):
            errors.append(f"no rule has {name} in `{key}`")
    return errors


def fork_point(revision: str) -> str | None:
    """The newest commit that HEAD has in common with a revision, if that revision exists."""
    result = subprocess.run(["git", "merge-base", "HEAD", revision], capture_output=True, text=True)
    return result.stdout.strip() or None


def choose_base(given: str | None) -> str:
    if given is not None:
        base = fork_point(given)
        if base is None:
            sys.exit(f"error: '{given}' is not a commit that shares history with HEAD")
        return base
    base = fork_point("@{upstream}") or fork_point("main") or "HEAD"
    if changed_paths(base):
        return base
    # With nothing pending, a check of the last commit says more than a check of nothing.
    return fork_point("HEAD~") or base


def changed_paths(base: str) -> list[str]:
    """Includes uncommitted and untracked files, and both paths of a file that has moved."""
    tracked = git_paths("diff", "--name-only", "--no-renames", base, "--")
    untracked = git_paths("ls-files", "--others", "--exclude-standard")
    return sorted({*tracked, *untracked})


def apply_rules(rules: list[Rule], paths: list[str], names: Names) -> Names:
    wanted: Names = {key: set() for key in names}
    for rule in rules:
        if any(fnmatchcase(path, pattern) for path in paths for pattern in rule["paths"]):
            for key in rule.keys() - {"paths"}:
                wanted[key].update(names[key] if "*" in rule[key] else rule[key])
    for path in map(Path, paths):
        if path.parent == Path("tests/process") and path.stem in names["process"]:
            wanted["process"].add(path.stem)
    return wanted


def crates_to_test(crates: list[Crate], paths: list[str]) -> set[str]:
    """The crates that own the paths, and those whose code or tests depend on a changed library."""
    owners = set()
    libraries = set()
    for crate in crates:
        # The root crate's folder holds everything, so rules name its files outside src/.
        folder = Path("src") if crate.folder == Path() else crate.folder
        for path in map(Path, paths):
            if path.is_relative_to(folder):
                owners.add(crate.name)
                if not path.is_relative_to(folder / "tests"):
                    libraries.add(crate.name)
    while dependants := {crate.name for crate in crates if crate.dependencies & libraries} - libraries:
        libraries |= dependants
    return owners | libraries | {crate.name for crate in crates if crate.dev_dependencies & libraries}


def further_commands(wanted: Names, names: Names) -> list[str]:
    commands = []
    if wanted["process"] == names["process"]:
        commands.append(PROCESS_TESTS)
    else:
        if modules := sorted(wanted["process"] - {"main"}):
            commands.append(PROCESS_TESTS + "".join(f" {module}::" for module in modules))
        if "main" in wanted["process"]:
            # The tests in main.rs are the only ones without a module in their names.
            commands.append(f"{PROCESS_TESTS} --skip ::")
    if wanted["steps"]:
        commands.append(f"STEPS='^({'|'.join(sorted(wanted['steps']))})$' .ci/run")
    for part in sorted(wanted["long"]):
        note = "  # for each N that .ci/long lists" if part.endswith("-N") else ""
        commands.append(f".ci/long {part}{note}")
    return commands


if __name__ == "__main__":
    main()
