"""Tests of what a run reports, and of when a planted bug counts as found."""

import subprocess
import unittest
from dataclasses import replace
from pathlib import Path

from qualification.stories import bad_days, report
from qualification.stories.days import kind as ordinary_days
from qualification.stories.kinds import PlantedBug, Verdict
from qualification.stories.plot import Story
from qualification.stories.scene import Violation
from qualification.stories.tally import Check, Tally

ROWS = Check(1, "rows")
ALERTS = Check(3, "alerts")
KIND = replace(bad_days.KIND, rules={1: "data", 3: "truth"}, checks=[ROWS, ALERTS])
BUG = PlantedBug("bug", 1, "rows are lost", Story(1, 1, False, False, ()), 'test "$1" != skip || exit 0')


def checked(rows: int, *violations: Violation) -> Verdict:
    tally = Tally()
    tally.exercise(ROWS, rows)
    return Verdict(list(violations), tally)


class ReportTest(unittest.TestCase):
    def test_a_story_counts_only_for_the_rules_that_it_exercised(self) -> None:
        lines = [it.strip() for it in report.of_run(KIND, [checked(5), checked(0), checked(2)]).splitlines()]
        self.assertIn("7 rows, in 2 of 3 stories", lines)
        self.assertIn("0 alerts, in 0 of 3 stories", lines)
        self.assertEqual(lines[-1], "rule 1 passed in 2 of 2, rule 3 was not exercised")

    def test_a_violation_counts_against_its_own_rule_even_without_cases(self) -> None:
        verdicts = [checked(5, Violation(3, "no alert", "")), checked(5, Violation(1, "rows are lost", ""))]
        self.assertEqual(report.result_of_rule(1, verdicts), "rule 1 passed in 1 of 2")
        self.assertEqual(report.result_of_rule(3, verdicts), "rule 3 passed in 0 of 1")

    def test_totals_separate_what_the_story_explains(self) -> None:
        tally = Tally(rows=30, excusable_rows=10, lost_rows=4, taken=["move"], skipped=[("drain", "no other node")])
        tally.count_command("scale", None)
        tally.count_command("move", "no server answers", may_fail=True)
        tally.count_command("backup", "")
        expected = [
            "rows: 40 acknowledged, 10 excusable (25%), 4 lost",
            "steps: 1 taken, 1 skipped",
            "commands: 3 run, 2 failed, 1 of them unexpectedly",
        ]
        self.assertEqual(report.totals([tally, Tally(rows=10)]), expected)


class PlantedBugTest(unittest.TestCase):
    def test_only_the_expected_rule_and_violation_find_a_bug(self) -> None:
        others = [Violation(1, "objects are lost", ""), Violation(3, "rows are lost", "")]
        self.assertFalse(BUG.is_found_by(checked(1, *others)))
        self.assertTrue(BUG.is_found_by(checked(1, *others, Violation(1, "rows are lost", "12"))))

    def test_a_wrapper_runs_the_binary_unless_it_exits(self) -> None:
        wrapper = ["bash", "-c", BUG.script(Path("/bin/echo"), Path("/a folder")), "copepod"]
        self.assertEqual(subprocess.check_output([*wrapper, "two  words"]), b"two  words\n")
        self.assertEqual(subprocess.check_output([*wrapper, "skip"]), b"")

    def test_every_rule_has_a_planted_bug_whose_steps_exist(self) -> None:
        for kind in (bad_days.KIND, ordinary_days.KIND):
            self.assertEqual({bug.rule for bug in kind.planted_bugs}, set(kind.rules))
            for bug in kind.planted_bugs:
                self.assertEqual(bug.story.kind, kind.name, bug.name)
                self.assertLessEqual({step.name for step in bug.story.steps}, set(kind.steps), bug.name)

    def test_planted_bugs_have_unique_names(self) -> None:
        names = [bug.name for kind in (bad_days.KIND, ordinary_days.KIND) for bug in kind.planted_bugs]
        self.assertCountEqual(names, set(names))
