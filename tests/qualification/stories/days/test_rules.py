"""Checks the judge of ordinary days against small records."""

import unittest

from qualification.stories.days import kind, rules, shop
from qualification.stories.days.rules import Alarm, Answer, Change, Download, FailedRequest, Record
from qualification.stories.days.shop import Rollout

FIRST = Change("set-up", 0, 1, dict.fromkeys(("web", "beat", "report", "migrate"), "v0"), reopened=1)


def kinds(record: Record) -> list[str]:
    return [violation.kind for violation in rules.judge(record, 0)]


def reports(service: str, *processes: str) -> Record:
    return Record(answers=[Answer(service, 5, 5, "v0", process) for process in processes], changes=[FIRST])


class Rules(unittest.TestCase):
    def test_every_acknowledged_row_is_owed(self) -> None:
        self.assertEqual(list(rules.lost_rows("staging", [1, 2], {1, 2, 3})), [])
        self.assertEqual(len(list(rules.lost_rows("staging", [1, 2], {1, 3}))), 1)

    def test_one_admitted_stranger_is_an_opened_site(self) -> None:
        self.assertEqual(list(rules.opened_site("a.test", [403, None, 403])), [])
        self.assertEqual([it.rule for it in rules.opened_site("a.test", [403, 200, 403])], [rules.SITES])

    def test_a_job_runs_once_for_each_occasion(self) -> None:
        self.assertEqual(kinds(reports("report", "report-1-a", "report-2-b")), [])
        self.assertEqual(kinds(reports("report", "report-1-a", "report-1-b")), ["the job report runs twice"])
        self.assertEqual(kinds(reports("migrate", "a", "b")), ["the job migrate runs twice"])

    def test_only_volumes_without_a_backup_schedule_may_raise_an_alarm(self) -> None:
        def judged(alarm: Alarm) -> list[str]:
            return kinds(Record(alarms=[alarm, alarm], backups_scheduled=100))

        self.assertEqual(judged(Alarm(90, "an alert", "VolumeNotBackedUp", "")), [])
        self.assertEqual(
            judged(Alarm(200, "an alert", "VolumeNotBackedUp", "")), ["an alert reports VolumeNotBackedUp"]
        )
        self.assertEqual(
            judged(Alarm(90, "a critical status", "ServerDown", "")), ["a critical status reports ServerDown"]
        )

    def test_schedulers_do_not_overlap(self) -> None:
        self.assertEqual(kinds(reports("beat", "a", "a", "b", "b")), [])
        self.assertEqual(kinds(reports("beat", "a", "b", "a", "b")), ["two schedulers run at once"])

    def test_an_export_starts_once(self) -> None:
        self.assertEqual(kinds(reports("export", "a")), [])
        self.assertEqual(kinds(reports("export", "a", "b")), ["the job export runs twice"])

    def test_servers_of_the_ledger_do_not_overlap(self) -> None:
        self.assertEqual(kinds(reports("ledger", "a", "a", "b", "b")), [])
        self.assertEqual(kinds(reports("ledger", "a", "b", "a")), ["two servers use the ledger's volume at once"])

    def test_an_announced_downtime_begins_only_after_the_download(self) -> None:
        change = Change("move-tag", 10, 40, announced={"ledger"}, necessary={"ledger"}, reopened=40)
        for at, expected in ((15, ["ledger stops before its new image has arrived"]), (31, [])):
            failure = FailedRequest("ledger", at, at, "refused")
            record = Record(failures=[failure], changes=[change], downloads=[Download("ledger", 9, 30)])
            self.assertEqual(kinds(record), expected)
            self.assertEqual(rules.exercised(record)[rules.DOWNLOAD_REQUESTS], len(expected))

    def test_two_versions_are_valid_only_during_a_release(self) -> None:
        changes = [FIRST, Change("release", 10, 20, {"web": "v1"}), Change("drain", 30, 40)]
        for at, valid in ((5, {"v0"}), (15, {"v0", "v1"}), (21, {"v1"}), (35, {"v1"})):
            for version in ("v0", "v1"):
                record = Record(answers=[Answer("web", at, at, version)], changes=changes)
                self.assertEqual(not kinds(record), version in valid, (at, version))
                self.assertEqual(rules.exercised(record)[rules.VERSIONED_ANSWERS], at > 20)

    def test_a_downtime_must_be_announced_and_necessary(self) -> None:
        for announced, necessary, at, expected in (
            ("db", "db", 15, []),
            ("db", "db", 9, ["requests to db fail"]),
            ("db", "db", 22, ["requests to db fail"]),
            ("web", "web", 15, ["requests to db fail"]),
            ("db", "web", 15, ["an announced downtime of db is not necessary"]),
            ("web", "db", 15, ["a downtime of db is not announced"]),
        ):
            change = Change("drain", 10, 20, announced={announced}, necessary={necessary}, reopened=21)
            record = Record(failures=[FailedRequest("db", at, at, "refused")], changes=[change])
            self.assertEqual(kinds(record), expected)
            self.assertEqual(rules.exercised(record)[rules.OWED_REQUESTS], len(expected))

    def test_the_application_decides_what_is_necessary(self) -> None:
        for rollout, replicas, in_release, in_drain in (
            (Rollout.DEFAULT, 1, False, False),
            (Rollout.START_FIRST, 1, False, False),
            (Rollout.STOP_FIRST, 1, True, True),
            (Rollout.STOP_FIRST, 2, False, False),
            (Rollout.STATEFUL_SET, 1, True, True),
            (Rollout.STATEFUL_SET, 2, False, False),
            (Rollout.RECREATE, 2, True, False),
        ):
            self.assertEqual(bool(rules.necessary_for_release({"web"}, rollout, replicas)), in_release)
            self.assertEqual(bool(rules.necessary_for_drain({"web"}, rollout, replicas, 3)), in_drain)
            self.assertEqual(rules.necessary_for_release({"db", "beat"}, rollout, replicas), {"db"})
            self.assertEqual(rules.necessary_for_drain({"web"}, rollout, replicas, 1), {"web"})

    def test_a_plan_announces_a_downtime_only_in_plain_words(self) -> None:
        for line, announced in (
            ("deployment shop/db    is down until n3 is back", {"db"}),
            ("deployment shop/web restarts on n2, because its strategy is Recreate", {"web"}),
            ("deployment shop/web restarts on n2, one replica at a time, because its strategy is Recreate", set()),
            ("deployment shop/web moves to n1 without downtime", set()),
            ("deployment staging/db is down until n3 is back", set()),
            ("deployment ledger/ledger is down while its pods are replaced", {"ledger"}),
            ("1 pod would end", set()),
        ):
            self.assertEqual(rules.announced_downtime(line), announced, line)


class Drawing(unittest.TestCase):
    def test_a_day_has_every_activity_and_depends_only_on_its_seed(self) -> None:
        story = kind.draw(7, kind.KIND.default_length, False)
        self.assertEqual(story, kind.draw(7, kind.KIND.default_length, False))
        self.assertCountEqual([step.name for step in story.steps], kind.KIND.steps)

    def test_nine_consecutive_seeds_have_every_form_of_application(self) -> None:
        shops = [shop.draw(seed) for seed in range(100, 109)]
        self.assertCountEqual([(it.is_compose, it.rollout) for it in shops], shop.FORMS)

    def test_every_rule_has_a_planted_bug(self) -> None:
        self.assertEqual({bug.rule for bug in kind.KIND.planted_bugs}, set(rules.TITLES))
