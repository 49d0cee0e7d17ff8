"""Which observations fail the part `docker`, and which differences are accepted as intentional."""

import unittest

from qualification.docker.comparison import HEADING, Expected, Intentional, Observation, Transcript, judge
from qualification.docker.run import name_of, selected
from qualification.effort import Effort

MANUAL = f"Earlier text.\n{HEADING}\n- Files are\n  lost.\n## Next\nLater text."
LISTED = Intentional("kept", "lost", "Files are lost")


def saw(value: str, expected: Expected = None, error: str | None = None) -> Transcript:
    return Transcript([Observation("file", value, expected)], error)


def passes(docker: str, copepod: str, expected: Expected) -> bool:
    return not judge(saw(docker, expected), saw(copepod, expected), MANUAL)


class Verdicts(unittest.TestCase):
    def test_values_must_be_equal(self) -> None:
        for expected in ("kept", None):
            self.assertTrue(passes("kept", "kept", expected))
            self.assertFalse(passes("kept", "lost", expected))
            self.assertFalse(passes("lost", "kept", expected))

    def test_the_same_failure_on_both_sides_fails(self) -> None:
        self.assertFalse(passes("lost", "lost", "kept"))
        stopped = saw("kept", error="status 1")
        self.assertEqual(len(judge(stopped, stopped, MANUAL)), 2)

    def test_missing_observations_fail(self) -> None:
        self.assertFalse(passes("", "", None))
        self.assertEqual(judge(Transcript(), Transcript(), MANUAL), ["it observed nothing"])
        self.assertEqual(judge(saw("kept"), Transcript(), MANUAL), ["the two sides observed different things"])

    def test_an_intentional_difference_needs_both_values(self) -> None:
        self.assertTrue(passes("kept", "lost", LISTED))
        self.assertFalse(passes("kept", "kept", LISTED))
        self.assertFalse(passes("kept", "damaged", LISTED))
        self.assertFalse(passes("damaged", "lost", LISTED))

    def test_an_intentional_difference_must_be_in_the_list(self) -> None:
        for words in ("Earlier text", "Later text", "Absent text", ""):
            self.assertFalse(passes("kept", "lost", Intentional("kept", "lost", words)))


class Selection(unittest.TestCase):
    def test_names_are_unique(self) -> None:
        names = [name_of(scenario) for scenario in selected(Effort())]
        self.assertGreaterEqual(len(names), 40)
        self.assertCountEqual(names, set(names))

    def test_rows_select_groups_and_scenarios(self) -> None:
        names = {name_of(scenario) for scenario in selected(Effort(rows=("machine", "crash")))}
        self.assertEqual(names & {"devices", "crash", "restart"}, {"devices", "crash"})
        self.assertRaises(ValueError, selected, Effort(rows=("unknown",)))
