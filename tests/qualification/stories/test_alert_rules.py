"""Tests which alerts a story demands."""

import unittest

from qualification.stories import alert_rules
from qualification.stories.witnesses import Fault, Notice, Record, Work, Write, subject_of

NODE_ALERT = ("KubeNodeNotReady", "node/n1")


def writes(machine: str, *periods: range) -> list[Write]:
    return [Write(at, machine, at, at) for period in periods for at in period]


def lost_node(*alerts: Notice, until: float = 200) -> Record:
    fault = Fault("a machine that is down", {NODE_ALERT}, 100, until, ["n1"])
    return Record(objects=writes("s1", range(400)), faults=[fault], alerts=list(alerts))


def judged_and_broken(record: Record) -> tuple[int, int]:
    verdict = alert_rules.judge(record, 0, 400)
    return verdict.judged, len(verdict.violations)


class Alerts(unittest.TestCase):
    def test_the_name_the_object_and_the_time_must_be_right(self) -> None:
        self.assertEqual(judged_and_broken(lost_node(Notice(170, *NODE_ALERT))), (1, 0))

        for wrong in (
            [],
            [Notice(191, *NODE_ALERT)],
            [Notice(170, "KubeNodeNotReady", "node/n2")],
            [Notice(170, "ClockSkew", "node/n1")],
            [Notice(10, *NODE_ALERT), Notice(50, *NODE_ALERT, is_firing=False)],
        ):
            self.assertEqual(judged_and_broken(lost_node(*wrong)), (1, 1), wrong)

    def test_a_fault_counts_only_if_silence_would_have_failed(self) -> None:
        self.assertEqual(judged_and_broken(lost_node(Notice(10, *NODE_ALERT))), (0, 0))

        short = lost_node(Notice(170, *NODE_ALERT), until=171)
        self.assertEqual(judged_and_broken(short), (0, 0))
        short.faults[0].is_awaited = True
        self.assertEqual(judged_and_broken(short), (1, 0))

    def test_a_possible_election_restarts_the_wait(self) -> None:
        for arrived, broken in ((245, 0), (255, 1)):
            restarted = lost_node(Notice(arrived, *NODE_ALERT), until=300)
            restarted.work = [Work("s2", True, 150, 160), Work("n2", False, 100, 300)]
            self.assertEqual(judged_and_broken(restarted), (1, broken))

            silent = lost_node(Notice(arrived, *NODE_ALERT), until=300)
            silent.objects = writes("s1", range(140), range(160, 400))
            self.assertEqual(judged_and_broken(silent), (1, broken))

    def test_a_server_reports_its_disk_without_the_api(self) -> None:
        fault = Fault("a full disk", {("ServerDiskFull", "server/s1")}, 100, 140, ["s1"])
        self.assertEqual(judged_and_broken(Record(faults=[fault], work=[Work("s1", True, 99, 141)])), (1, 1))

    def test_each_outage_needs_its_own_alert(self) -> None:
        record = Record(rows=writes("n1", range(100)), objects=writes("s1", range(400)), visits=[(100, "v1")])
        record.alerts.append(Notice(170, "KubeNodeNotReady", "node/n2"))
        self.assertEqual(judged_and_broken(record), (2, 2))

        record.alerts.append(Notice(170, *NODE_ALERT))
        self.assertEqual(judged_and_broken(record), (2, 1))

        labels = {"alertname": "SiteDown", "severity": "critical", "namespace": "shop", "ingress": "web"}
        record.alerts.append(Notice(230, "SiteDown", subject_of(labels)))
        self.assertEqual(judged_and_broken(record), (2, 0))
