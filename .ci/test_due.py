"""Tests of due.py."""

import contextlib
import io
import subprocess
import unittest

import due
from due import Pass


class Due(unittest.TestCase):
    def test_the_most_overdue_parts_run_as_far_as_they_fit(self) -> None:
        passes = {
            "recent": Pass("2027-01-04T10:00Z", 600),
            "short": Pass("2027-01-03T10:00Z", 300),
            "long": Pass("2027-01-02T10:00Z", 3000),
            "old": Pass("2027-01-01T10:00Z", 300),
            "new": Pass(),
        }
        ran: list[str] = []

        def run(part: str) -> bool:
            ran.append(part)
            return part != "old"

        with contextlib.redirect_stdout(io.StringIO()):
            outcomes = due.run_due(passes, 1800, run, lambda: sum(passes[part].seconds for part in ran))
        self.assertEqual(ran, ["new", "old", "short"])
        self.assertEqual(outcomes, {"passed": ["new", "short"], "failed": ["old"], "no time for": ["long", "recent"]})

    def test_a_part_may_take_the_whole_budget_and_an_interrupt_ends_the_round(self) -> None:
        def run(part: str) -> bool:
            raise KeyboardInterrupt

        with contextlib.redirect_stdout(io.StringIO()):
            outcomes = due.run_due({"a": Pass(), "b": Pass()}, due.parse_budget("20m"), run, iter([0, 0.1]).__next__)
        self.assertEqual(outcomes, {"passed": [], "failed": [], "no time for": [], "interrupted": ["a"]})

    def test_the_record_keeps_only_passes_of_parts_that_exist(self) -> None:
        kept = "api\t2027-01-01T10:00Z\t30\n"
        passes = due.read_record(kept + "gone\t2027-01-01T10:00Z\t5\n", ["api", "new"])
        self.assertEqual(passes, {"api": Pass("2027-01-01T10:00Z", 30), "new": Pass()})
        self.assertEqual(due.record_text(passes), kept)

    def test_each_share_of_a_part_is_listed(self) -> None:
        listed = subprocess.run([due.LONG, "--due"], capture_output=True, text=True, check=True).stdout
        self.assertLessEqual({"search", "bugs-1", "bugs-20", "controls-4", "kvm"}, set(listed.split()))
