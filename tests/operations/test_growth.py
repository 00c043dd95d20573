"""Feeds the bad day's check of resources the faults that it is for."""

import unittest

from growth import SLACK, levels_off

MEMORY = SLACK["memory"]


class Growth(unittest.TestCase):
    def test_a_steady_leak_fails_on_a_day_of_any_length(self) -> None:
        for what, first, last in [("memory", 100, 900), ("memory", 100, 250), ("files", 40, 90), ("disk", 100, 400)]:
            for count in (18, 33, 200):
                with self.subTest(what=what, last=last, count=count):
                    samples = [first + (last - first) * i / (count - 1) for i in range(count)]
                    self.assertFalse(levels_off(samples, SLACK[what]))

    def test_a_leak_that_begins_late_fails(self) -> None:
        self.assertFalse(levels_off([100] * 22 + [100 + 25 * i for i in range(11)], MEMORY))

    def test_a_large_step_that_stays_fails(self) -> None:
        self.assertFalse(levels_off([100] * 27 + [900] * 6, MEMORY))

    def test_a_late_restart_does_not_hide_a_leak(self) -> None:
        self.assertFalse(levels_off([100 + 25 * i for i in range(30)] + [100, 125, 150], MEMORY))

    def test_caches_that_fill_pass(self) -> None:
        self.assertTrue(levels_off([min(100 + 25 * i, 400) for i in range(33)], MEMORY))

    def test_noise_and_a_last_flood_pass(self) -> None:
        self.assertTrue(levels_off([100, 140, 90, 120] * 8 + [900], MEMORY))

    def test_too_few_samples_are_refused(self) -> None:
        self.assertRaises(ValueError, levels_off, [100, 100, 100], MEMORY)
