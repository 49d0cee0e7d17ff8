"""How figures become tables, and tables become pages."""

import os
import unittest
from unittest import mock

from qualification import pages
from qualification.effort import Effort
from qualification.pages import Outcome
from qualification.part import passed_of, table
from qualification.speed.figures import Figure, Figures, compared

GETS = "GET of different objects"
UPDATE = "run `./tests/qualify BINARY --write`"


def rounds(unit: str, *values: float, is_bound: bool = False) -> list[Figures]:
    return [{"it": Figure(value, unit, is_bound)} for value in values]


class Comparisons(unittest.TestCase):
    def test_ratios_are_taken_round_by_round_and_above_one_is_better(self) -> None:
        self.assertEqual(compared(rounds("s", 1, 2, 9), rounds("s", 4, 30, 9), "it"), ["2 s", "9 s", "4 ×"])
        self.assertEqual(compared(rounds("/s", 100), rounds("/s", 400), "it"), ["100/s", "400/s", "0.25 ×"])

    def test_a_peer_at_its_time_limit_gives_a_bound(self) -> None:
        self.assertEqual(compared(rounds("s", 2), rounds("s", 90, is_bound=True), "it"), ["2 s", "> 90 s", "> 45 ×"])
        self.assertEqual(compared(rounds("/s", 500), rounds("/s", 50, is_bound=True), "it")[1:], ["< 50/s", "> 10 ×"])

    def test_what_a_peer_has_not_run_has_no_ratio(self) -> None:
        self.assertEqual(compared(rounds("s", 2), [{}], "it"), ["2 s", "–", "–"])


class Pages(unittest.TestCase):
    def test_an_older_result_keeps_its_version(self) -> None:
        first = {"a": Outcome("1.0, commit 1", "passed", "A\n\n- one"), "b": Outcome("1.0, commit 1", "failed", "")}
        second = {"b": Outcome("2.0, commit 2", "passed", "B"), "c": Outcome("2.0, commit 2", "passed", "")}
        page = pages.with_results(pages.with_results("# Results\n", first), second)
        self.assertTrue(page.startswith("# Results\n\n## a\n\nVersion 1.0, commit 1: passed.\n\nA\n"))
        self.assertEqual(pages.read_results(page), first | second)

    def test_a_headline_has_the_figures_of_its_row_and_no_commit(self) -> None:
        watch = ["a write reaches 200 watchers", "5 ms", "6 ms", "1.2 ×", "3 µs", "4 µs"]
        text = table(["Workload", "Copepod", "Peer 3"], [["create", "9/s", "1/s"], [GETS, "8/s", "2/s"], watch])
        rows = pages.benchmarks({"api": Outcome("1.0, commit 1", "passed", text)}).splitlines()[2:]
        self.assertEqual(
            [row.split(" | ", 1)[1] for row in rows],
            ["9/s | Peer 3: 1/s | 1.0 |", "8/s | Peer 3: 2/s | 1.0 |", "3 µs | Peer 3: 4 µs | 1.0 |"],
        )

        with self.assertRaisesRegex(ValueError, GETS):
            pages.benchmarks({"api": Outcome("1.0", "passed", text.replace(GETS, "renamed"))})

    def test_a_failed_part_shows_no_figures_in_the_manual(self) -> None:
        benchmark = Outcome("1.0", "failed", table(["Work", "Copepod", "Peer"], [["time", "1 s", "2 s"]]))
        self.assertTrue(pages.benchmarks({"image": benchmark}).endswith("| failed | – | 1.0 |"))

        for state, result in (("passed", "3 of 3 passed"), ("failed", "failed")):
            rows = pages.compatibility({"ingress": Outcome("1.0", state, passed_of(3, 3))})
            self.assertTrue(rows.endswith(f"| {result} | 1.0 |"))

        aborted = Outcome("1.0", "failed", "It did not run to its end.")
        self.assertTrue(pages.compatibility({"ecosystem": aborted}).endswith("| failed | 1.0 |"))

    def test_a_missed_goal_does_not_hide_figures(self) -> None:
        headline = pages.Headline("builds", "edit", "An edit")
        slow = Outcome("1.0", "failed", table(["Work", "Copepod", "Peer"], [["edit", "3 s", "2 s"]]))
        self.assertEqual(pages.headline_cells(headline, slow), ["An edit", "3 s", "Peer: 2 s"])

        aborted = Outcome("1.0", "failed", "It did not run to its end.")
        self.assertEqual(pages.headline_cells(headline, aborted)[1], "failed")

    def test_the_manual_shows_the_recorded_results(self) -> None:
        results = pages.RESULTS.read_text()
        self.assertEqual(pages.with_results(results, {}), results)

        outcomes = pages.read_results(results)
        for file, derive in (
            (pages.BENCHMARKS_PAGE, pages.benchmarks),
            (pages.COMPATIBILITY_PAGE, pages.compatibility),
        ):
            self.assertEqual(pages.TABLE.findall(file.read_text()), [derive(outcomes) + "\n"], UPDATE)


class QuickLooks(unittest.TestCase):
    def test_a_misspelled_word_or_row_is_refused(self) -> None:
        for words in ("round=2", "rounds=0", "size=half"):
            with mock.patch.dict(os.environ, COPEPOD_QUICK=words), self.assertRaisesRegex(ValueError, words):
                Effort.chosen()
        with self.assertRaisesRegex(ValueError, "no row gets"):
            Effort(rows=("gets",)).selected("get")
