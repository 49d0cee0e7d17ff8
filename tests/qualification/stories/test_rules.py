"""The pure parts of the stories: each rule rejects a planted fault, and accepts what a story explains."""

import unittest

from qualification.stories import plot, report, rules, telling
from qualification.stories.history import Period
from qualification.stories.scene import Excuses
from qualification.stories.witnesses import BlogProcess, Reading, Record, Write


def rows(node: str, run: str, seconds: range) -> list[Write]:
    return [Write(second, node, second - 0.1, second, run) for second in seconds]


class Rules(unittest.TestCase):
    def test_two_copies_may_write_in_turn_but_not_at_once(self) -> None:
        first = rows("n1", "a", range(10))
        self.assertEqual(list(rules.twins(first + rows("n2", "b", range(10, 20)), 0)), [])
        self.assertEqual([it.rule for it in rules.twins(first + rows("n2", "b", range(8, 20)), 0)], [2])

    def test_two_volumes_may_differ_only_by_the_row_that_was_being_written(self) -> None:
        written = rows("n1", "a", range(10)) + rows("n1", "b", range(20, 30))
        later = frozenset(range(20, 30))
        for stored, logged, is_mixed in ((5, 5, False), (5, 4, False), (10, 9, False), (5, 3, True), (5, 6, True)):
            reading = Reading("c", 40, later.union(range(stored)), later.union(range(logged)))
            self.assertEqual(len(list(rules.mixed_volumes(written, reading, 0))), is_mixed, (stored, logged))

    def test_a_deleted_pvc_separates_the_volumes_only_until_it_is_back(self) -> None:
        written = rows("n1", "a", range(30))
        for read_at, expected in ((5, range(5)), (12, range(0)), (25, range(21, 25))):
            compared = rules.comparable_rows(written, Reading("a", read_at, frozenset()), [Period(10, 20)])
            self.assertEqual([it.number for it in compared], list(expected))

    def test_a_silent_node_explains_only_the_end_of_a_stateless_pod(self) -> None:
        def violations(name: str, excuses: Excuses) -> int:
            processes = {"a": BlogProcess(name, "n1", "data", 0, 50), "b": BlogProcess(name, "n1", "data", 60, 300)}
            return len(list(rules.second_team(Record(blog=processes), excuses, [], 1, 0, 300)))

        silence = Excuses(silences=[Period(40, 50, "n1")])
        self.assertEqual([violations("front", silence), violations("posts", silence)], [0, 1])
        self.assertEqual(violations("posts", Excuses(ended_pods=[Period(40, 50, "n1")])), 0)
        self.assertEqual(violations("posts", Excuses(ended_pods=[Period(40, 50, "n2")])), 1)

    def test_a_fault_explains_a_late_end_only_if_no_server_worked_meanwhile(self) -> None:
        def violations(seconds_with_api: int) -> int:
            objects = [Write(at, "s1", at, at) for at in range(20, 20 + seconds_with_api)]
            record = Record(objects=objects, blog={"a": BlogProcess("front", "n1", "data", 0, 200)})
            return len(list(rules.second_team(record, Excuses(silences=[Period(5, 10, "n1")]), [], 1, 0, 300)))

        self.assertEqual([violations(10), violations(100)], [0, 1])

    def test_a_node_that_was_given_up_may_write_only_while_it_finds_no_server(self) -> None:
        early, late = Write(1, "n1", 105, 105), Write(2, "n1", 140, 140)
        record, excuses = Record(rows=[early, late]), Excuses(returns=[("n1", 100)])
        self.assertEqual(rules.guaranteed(record.rows, record, excuses), [])
        record.objects = [Write(at, "s1", at, at) for at in range(120, 140)]
        self.assertEqual(rules.guaranteed(record.rows, record, excuses), [late])
        record.objects = [Write(at, "s1", at, at) for at in range(101, 140)]
        self.assertEqual(rules.guaranteed(record.rows, record, excuses), [early, late])


class Plots(unittest.TestCase):
    WEIGHTS = dict.fromkeys("abcdefgh", 1)

    def test_a_seed_always_gives_the_same_story(self) -> None:
        story = plot.draw(7, self.WEIGHTS, 20, True)
        self.assertEqual(plot.Story.from_json(story.to_json()), plot.draw(7, self.WEIGHTS, 20, True))
        self.assertNotEqual(story.steps, plot.draw(8, self.WEIGHTS, 20, True).steps)

    def test_the_database_is_repaired_after_enough_steps_and_seconds_without_a_row(self) -> None:
        self.assertTrue(telling.is_long_outage(10, [11, 12, 13, 14], now=31))
        self.assertFalse(telling.is_long_outage(10, [11, 12, 13, 14], now=29))
        self.assertFalse(telling.is_long_outage(10, [9, 12, 13, 14], now=100))

    def test_a_story_is_reduced_to_the_steps_that_matter(self) -> None:
        story = plot.draw(7, self.WEIGHTS, 20, True)
        needed = (story.steps[3], story.steps[14])
        self.assertEqual(report.reduce(story, lambda it: set(needed) <= set(it.steps), 40).steps, needed)
