"""Tests of plan.py."""

import contextlib
import re
import tempfile
import unittest
from pathlib import Path

import plan
from plan import Crate, Rule

NAMES = {"crates": {"state"}, "process": {"jobs", "main"}, "long": {"api"}, "steps": {"build"}}
RULE = {"paths": ["crates/state/*"], "process": ["jobs", "main"], "long": ["api"]}


class Plan(unittest.TestCase):
    def test_the_rules_fit_this_tree(self) -> None:
        self.assertIn("Crates to test", plan.output(str(plan.ROOT / ".ci/quick"), "--plan"))

    def test_the_skipped_tests_exist(self) -> None:
        skipped = re.findall(r"^ +([\w:]+)::(\w+)$", (plan.ROOT / ".ci/quick").read_text(), re.MULTILINE)
        self.assertTrue(skipped)
        for module, name in skipped:
            source = plan.ROOT / f"tests/library/{module.replace('::', '/')}.rs"
            self.assertTrue(f"fn {name}(" in source.read_text(), f"{source} has no test {name}")

    def test_outdated_rules_are_reported(self) -> None:
        def errors(change: Rule, *files: str) -> list[str]:
            return plan.check_rules([RULE | change], ["crates/state/lib.rs", *files], NAMES)

        self.assertEqual(errors({}, "notes.txt"), [])
        self.assertEqual(errors({}, "crates/new/lib.rs"), ["no rule matches crates/new/lib.rs"])
        self.assertEqual(errors({"paths": ["crates/*", "gone/*"]}), ["no file matches gone/*"])
        self.assertEqual(errors({"long": ["api", "gone"]}), ["`long` names gone, which does not exist"])
        self.assertEqual(errors({"process": ["main", "*"]}), ["no rule has jobs in `process`"])
        self.assertEqual(errors({"lnog": []}), ["a rule has the unknown key `lnog`"])

    def test_paths_call_for_commands(self) -> None:
        def commands(path: str) -> list[str]:
            return plan.further_commands(plan.apply_rules([RULE], [path], NAMES), NAMES)

        self.assertEqual(commands("crates/state/src/job/mod.rs"), [plan.PROCESS_TESTS, ".ci/long api"])
        self.assertEqual(commands("tests/process/jobs.rs"), [f"{plan.PROCESS_TESTS} jobs::"])
        self.assertEqual(commands("README.md"), [])

    def test_dependants_are_tested(self) -> None:
        crates = [
            Crate("root", Path(), {"node"}),
            Crate("node", Path("node"), {"state"}),
            Crate("state", Path("state"), dev_dependencies={"disk"}),
            Crate("disk", Path("disk")),
        ]
        self.assertEqual(plan.crates_to_test(crates, ["state/src/lib.rs"]), {"state", "node", "root"})
        self.assertEqual(plan.crates_to_test(crates, ["state/tests/kv.rs"]), {"state"})
        self.assertEqual(plan.crates_to_test(crates, ["disk/src/lib.rs"]), {"disk", "state"})
        self.assertEqual(plan.crates_to_test(crates, ["src/lib.rs"]), {"root"})
        self.assertEqual(plan.crates_to_test(crates, ["README.md"]), set())

    def test_every_kind_of_change_counts(self) -> None:
        def git(*arguments: str) -> None:
            plan.output("git", "-c", "user.name=test", "-c", "user.email=test@example.com", *arguments)

        def commit(name: str) -> None:
            Path(name).write_text(name)
            git("add", name)
            git("commit", "--no-gpg-sign", "-m", name)

        def changed(base: str | None = None) -> list[str]:
            return plan.changed_paths(plan.choose_base(base))

        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            git("init", "-b", "main")
            commit("edited")
            commit("old")
            self.assertEqual(changed(), ["old"])
            git("switch", "-qc", "topic")
            commit("committed")
            git("mv", "old", "new")
            Path("edited").write_text("again")
            Path("un tracked").touch()
            self.assertEqual(changed(), ["committed", "edited", "new", "old", "un tracked"])
            self.assertEqual(changed("HEAD"), ["edited", "new", "old", "un tracked"])
            self.assertRaises(SystemExit, changed, "no-such-branch")
