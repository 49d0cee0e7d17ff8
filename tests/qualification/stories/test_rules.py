"""The pure parts of the stories: each rule rejects a planted fault, and accepts what a story explains."""

import unittest

from qualification.stories import plot, report, rules
from qualification.stories.advice import commands_in
from qualification.stories.scene import Excuses, Period
from qualification.stories.witnesses import BlogProcess, Record, Write


def rows(node: str, run: str, seconds: range) -> list[Write]:
    return [Write(second, node, second - 0.1, second, run) for second in seconds]


class Rules(unittest.TestCase):
    def test_only_announced_rows_may_be_lost(self) -> None:
        written = rows("n1", "a", range(10))
        excuses = Excuses(lost_rows=[Period(5, 9), Period(0, 9, "n2")])
        self.assertEqual([it.number for it in rules.lost_rows(written, {0, 1, 2}, excuses)], [3, 4])

    def test_rows_of_a_new_database_are_owed_unless_the_claim_was_deleted(self) -> None:
        written = [Write(1, "n1", 0, 1, "a", is_in_new_database=True)]
        self.assertEqual(rules.lost_rows(written, set(), Excuses()), written)
        self.assertEqual(rules.lost_rows(written, set(), Excuses(new_database=True)), [])

    def test_two_copies_may_write_in_turn_but_not_at_once(self) -> None:
        first = rows("n1", "a", range(10))
        self.assertEqual(list(rules.twins(first + rows("n2", "b", range(10, 20)), 0)), [])
        self.assertEqual([it.rule for it in rules.twins(first + rows("n2", "b", range(8, 20)), 0)], [2])

    def test_a_lasting_outage_needs_an_alert_while_the_api_works(self) -> None:
        record = Record(rows=rows("n1", "a", range(300)), visits=[(0, "v1")])
        self.assertEqual(list(rules.silent_outages(record, 0, 300)), [])
        record.objects = rows("s1", "", range(300))
        self.assertEqual([it.rule for it in rules.silent_outages(record, 0, 300)], [3])
        record.alerts = [(100, "SiteDown")]
        self.assertEqual(list(rules.silent_outages(record, 0, 300)), [])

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

    def test_rows_of_a_former_node_are_owed_while_that_node_has_its_copy(self) -> None:
        rows = [Write(1, "n1", 10, 10), Write(2, "n2", 20, 20)]
        excuses = Excuses(lost_rows=[Period(5, 30, "n2")], emptied={"n2": 30})
        self.assertEqual(rules.lost_rows(rows, set(), excuses), rows[:1])
        excuses.emptied["n1"] = 40
        self.assertEqual(rules.lost_rows(rows, set(), excuses), [])

    def test_a_node_that_was_given_up_may_write_only_while_it_finds_no_server(self) -> None:
        early, late = Write(1, "n1", 105, 105), Write(2, "n1", 140, 140)
        record, excuses = Record(rows=[early, late]), Excuses(returns=[("n1", 100)])
        self.assertEqual(rules.guaranteed_rows(record, excuses), [])
        record.objects = [Write(at, "s1", at, at) for at in range(120, 140)]
        self.assertEqual(rules.guaranteed_rows(record, excuses), [late])
        record.objects = [Write(at, "s1", at, at) for at in range(101, 140)]
        self.assertEqual(rules.guaranteed_rows(record, excuses), [early, late])

    def test_advice_is_what_stands_in_backticks(self) -> None:
        advice = "run `copepod why node/n1`, or `copepod delete\n  node n1`; not `kubectl get pods`"
        self.assertEqual(commands_in(advice), ["why node/n1", "delete node n1"])


class Plots(unittest.TestCase):
    WEIGHTS = dict.fromkeys("abcdefgh", 1)

    def test_a_seed_always_gives_the_same_story(self) -> None:
        story = plot.draw(7, self.WEIGHTS, 20, True)
        self.assertEqual(plot.Story.from_json(story.to_json()), plot.draw(7, self.WEIGHTS, 20, True))
        self.assertNotEqual(story.steps, plot.draw(8, self.WEIGHTS, 20, True).steps)

    def test_a_story_is_reduced_to_the_steps_that_matter(self) -> None:
        story = plot.draw(7, self.WEIGHTS, 20, True)
        needed = (story.steps[3], story.steps[14])
        self.assertEqual(report.reduce(story, lambda it: set(needed) <= set(it.steps), 40).steps, needed)
