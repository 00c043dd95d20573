"""Gives each check of the manual the fault that it is for."""

import unittest

from examples import Step, mismatch, steps_of
from links import REPOSITORY, anchors, fault, links


class Examples(unittest.TestCase):
    def test_a_page_has_hidden_steps_files_and_commands(self) -> None:
        page = "<!-- examples: one_node -->\n```toml\n# a.toml\nx = 1\n```\n"
        page += "```\n$ not run\n```\n```console\n$ a\n1\n$ b\n```\n"
        hidden, file, first, second = steps_of(page)
        self.assertEqual(hidden.commands.strip(), "one_node")
        self.assertIn("x = 1", file.commands)
        self.assertEqual([(it.commands, it.expected) for it in (first, second)], [("a", "1\n"), ("b", "")])

    def test_times_and_ports_may_differ_and_other_words_may_not(self) -> None:
        step = Step("", "web/0  healthy  4s  127.0.0.1:20001\nrevision 2\n")
        self.assertIsNone(mismatch(step, "web/0 healthy 1m 12s 127.0.0.1:20977\nmore\nrevision 2\n"))
        self.assertIsNotNone(mismatch(step, "web/0 unhealthy 4s 127.0.0.1:20001\nrevision 2\n"))
        self.assertIsNotNone(mismatch(step, "web/0 healthy 4s 127.0.0.1:20001\nrevision 3\n"))
        self.assertIsNotNone(mismatch(step, "revision 2\n"))

    def test_a_failure_must_be_shown(self) -> None:
        self.assertIsNotNone(mismatch(Step("", ""), "error: no\n[exit status 1]\n"))
        self.assertIsNone(mismatch(Step("", "error: …\n[exit status 1]\n"), "error: no\n[exit status 1]\n"))


class Links(unittest.TestCase):
    def test_headings_and_links_in_code_do_not_count(self) -> None:
        page = "# A `b`, c?\n```\n# d\n[x](y)\n```\n## A b c\n[`e`](f.md#g) `[x](z)` [h](https://example.org)\n"
        self.assertEqual(anchors(page), {"a-b-c", "a-b-c-1"})
        self.assertEqual(links(page), ["f.md#g"])

    def test_a_missing_file_or_heading_is_found(self) -> None:
        found = [fault(REPOSITORY / "README.md", REPOSITORY, it) for it in ["#cairn", "#none", "none.md"]]
        self.assertEqual(found, [None, "no such heading", "no such file"])
