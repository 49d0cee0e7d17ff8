"""What may be lost follows from the story's own record, and a command's output can only narrow it."""

import math
import tempfile
import unittest
from dataclasses import replace
from pathlib import Path

from qualification.stories import rules
from qualification.stories.consent import accept_flags, consents, saved_despite_failure
from qualification.stories.copies import Copies
from qualification.stories.history import (
    BACKUPS,
    DATABASE,
    POSTS,
    Abandonment,
    Consent,
    Copy,
    Destruction,
    History,
    Period,
    Source,
)
from qualification.stories.mounts import NotOwnMount, own_mount
from qualification.stories.shell import Outcome
from qualification.stories.witnesses import Reading, Write

LOST = ["acknowledged rows are lost"]
UNANNOUNCED = ["rows are lost from before the stated time"]

# These commands state that everything is lost.
RESTORE = Consent(DATABASE, 300, 305, BACKUPS, stated=0)
PROMOTION = replace(RESTORE, sources=BACKUPS | {Source.STANDBY}, nodes=("n1",))


def writes(node: str, begins: int, ends: int) -> list[Write]:
    return [Write(tick, node, tick / 4, tick / 4, run=node) for tick in range(4 * begins, 4 * ends)]


def database(history: History) -> Copies:
    """Returns a database that runs on n1 until 300 s and on n2 from 310 s, with a first backup at 10 s."""
    history.manual_backups.append(Copy(10, 12))
    return Copies(DATABASE, history, writes("n1", 0, 300) + writes("n2", 310, 400), writes("s1", 0, 400))


def verdict(copies: Copies, lost_from: float, lost_until: float = 300) -> list[str]:
    lost = [it for it in copies.writes if lost_from <= it.ended <= lost_until]
    found = rules.volume_losses(1, "rows", lost, copies.allowed_losses(), copies.announced_losses(True), 0)
    return [it.kind for it in found]


class AllowedLosses(unittest.TestCase):
    def assert_may_lose_from(self, copies: Copies, second: float) -> None:
        self.assertEqual(verdict(copies, second), [])
        self.assertEqual(verdict(copies, second - 1), LOST)

    def test_a_restore_must_use_the_newest_complete_backup_whatever_it_prints(self) -> None:
        history = History(manual_backups=[Copy(200, 205), Copy(298, 303)], consents=[RESTORE])
        self.assert_may_lose_from(database(history), 200)

    def test_a_stated_time_must_be_true(self) -> None:
        for stated, expected in ((-math.inf, []), (250, UNANNOUNCED), (100, [])):
            self.assertEqual(verdict(database(History(consents=[replace(RESTORE, stated=stated)])), 100), expected)

    def test_a_scheduled_backup_is_due_unless_something_prevented_it(self) -> None:
        copies = database(History(scheduled=20, consents=[RESTORE]))
        self.assert_may_lose_from(copies, 240)
        self.assert_may_lose_from(replace(copies, faults=[Period(241, 243, "s1")]), 180)
        self.assert_may_lose_from(replace(copies, objects=writes("s1", 0, 190)), 120)

        copies.history.suspensions.append(Period(100))
        self.assert_may_lose_from(copies, 60)

    def test_a_standby_is_due_by_its_interval(self) -> None:
        copies = database(History(first_standby=Copy(50, 55), consents=[PROMOTION]))
        # The last write is at 299 s, pauses of 0.25 s allow an interval of 100 s, and a round may take 30 s.
        self.assert_may_lose_from(copies, 169)
        self.assert_may_lose_from(replace(copies, faults=[Period(60, 200, "n3"), Period(200, 280, "s1")]), 50)

        copies.history.destructions.append(Destruction("n3", 290))
        self.assert_may_lose_from(copies, 10)

    def test_a_restore_from_backups_may_ignore_the_standby(self) -> None:
        self.assert_may_lose_from(database(History(first_standby=Copy(50, 55), consents=[RESTORE])), 10)

    def test_the_loss_of_another_node_or_volume_excuses_nothing(self) -> None:
        others = [replace(PROMOTION, nodes=("n3",)), replace(RESTORE, volume=POSTS)]
        self.assertEqual(verdict(database(History(consents=others, destructions=[Destruction("n3", 300)])), 299), LOST)

    def test_advice_may_discard_rows_only_if_the_story_lost_their_node(self) -> None:
        for losses, expected in (
            (History(), LOST),
            (History(abandonments=[Abandonment("n1", 299)]), []),
            (History(abandonments=[Abandonment("n1", 320)]), LOST),
            (History(abandonments=[Abandonment("n3", 299)]), LOST),
            (History(destructions=[Destruction("n1", 295, snapshot=294)]), []),
            (History(destructions=[Destruction("n3", 295, snapshot=294)]), LOST),
            # The volume was recovered, and has taken writes since.
            (History(destructions=[Destruction("n1", 50)]), LOST),
        ):
            for command in (RESTORE, PROMOTION):
                history = replace(losses, manual_backups=[], consents=[replace(command, is_advised=True)])
                self.assertEqual(verdict(database(history), 100), expected, losses)

    def test_only_an_earlier_gap_delays_the_next_update_of_a_standby(self) -> None:
        copies = database(History(first_standby=Copy(50, 55)))
        copies = replace(copies, writes=writes("n1", 0, 100) + writes("n1", 101, 300))
        self.assertEqual(copies.next_standby_update(60), 60 + 0.25 * 400 + 30)
        self.assertEqual(copies.next_standby_update(99.75), 99.75 + 1.25 * 400 + 30)

    def test_an_interrupted_command_does_not_excuse_writes_to_the_new_copy(self) -> None:
        copies = database(History(consents=[replace(RESTORE, began=290, ended=291, may_continue=True)]))
        self.assertEqual(verdict(copies, 10, 309), [])
        self.assertEqual(verdict(copies, 10, 310), LOST)

    def test_a_destroyed_disk_excuses_only_what_no_other_copy_has(self) -> None:
        copies = database(History(destructions=[Destruction("n1", 300)]))
        moved = replace(copies, writes=writes("n3", 0, 100) + writes("n1", 100, 300))
        self.assert_may_lose_from(moved, 100)
        self.assert_may_lose_from(replace(moved, departed={"n3"}), 10)

        copies.history.scheduled = 20
        self.assert_may_lose_from(copies, 240)

    def test_a_snapshot_keeps_what_was_written_before_it(self) -> None:
        self.assert_may_lose_from(database(History(destructions=[Destruction("n1", 300, snapshot=280)])), 280)

    def test_a_snapshot_from_before_the_volume_arrived_counts_as_an_erased_disk(self) -> None:
        copies = database(History(manual_backups=[Copy(250, 255)], destructions=[Destruction("n1", 300, snapshot=20)]))
        self.assert_may_lose_from(replace(copies, writes=writes("n3", 0, 100) + writes("n1", 100, 300)), 250)

    def test_a_snapshot_of_a_stopped_database_excuses_nothing(self) -> None:
        copies = database(History(destructions=[Destruction("n1", 309, snapshot=308)]))
        self.assertEqual(verdict(copies, 299), LOST)

    def test_only_a_move_can_put_a_stopped_database_on_another_node(self) -> None:
        copies = database(History(operations=[Period(301, 302)], destructions=[Destruction("n3", 305)]))
        copies = replace(copies, departed={"n1"})
        self.assertEqual(verdict(copies, 299), LOST)

        copies.history.moves.append(Period(301, 302))
        self.assert_may_lose_from(copies, 10)

    def test_a_failed_backup_counts_for_the_volumes_that_it_saved(self) -> None:
        report = "shop/data-db-0: 9 files, 1 MiB\nblog/posts: not saved\n"
        self.assertEqual(saved_despite_failure(f"{report}error: the backup was written, but:\nblog/posts"), [DATABASE])
        self.assertEqual(saved_despite_failure(f"{report}error: the disk is full"), [])

        self.assertEqual(saved_despite_failure(f"{report}error: the backup was written, but:\nshop/log-db-0"), [])

        saved = [(DATABASE, Copy(200, 205)), (POSTS, Copy(250, 255))]
        copies = database(History(partial_backups=saved, consents=[RESTORE]))
        self.assert_may_lose_from(copies, 200)
        self.assertEqual(copies.writes_without_backup(210), 40)

    def test_a_step_relies_on_the_schedule_only_if_its_last_backup_is_due(self) -> None:
        copies = database(History(scheduled=20))
        self.assertTrue(copies.has_recent_scheduled_backup(280))
        self.assertFalse(replace(copies, faults=[Period(241, 243, "s1")]).has_recent_scheduled_backup(280))

    def test_a_restore_does_not_excuse_rows_that_were_already_missing(self) -> None:
        copies = database(History(consents=[RESTORE]))
        rows = list(copies.writes)
        stored = {it.number for it in rows if not 100 <= it.ended <= 300}
        for run, at, expected in (("n1", 99, 0), ("n1", 150, 1), ("n2", 310, 0), ("an empty database", 150, 0)):
            found = rules.early_losses(rows, stored, [Reading(run, at, frozenset(stored))], copies.allowed_losses(), 0)
            self.assertEqual(len(list(found)), expected, (run, at))

    def test_each_excusable_row_is_reported_once_with_its_cause(self) -> None:
        copies = database(History(destructions=[Destruction("n1", 200, snapshot=190)], consents=[PROMOTION]))
        stored = {it.number for it in copies.writes if it.ended < 299}
        expected = [
            "41 rows (0 lost) since 190 s: the disk of n1 was rolled back at 200 s, "
            "and they are newer than the disk's snapshot",
            "1119 rows (4 lost) since 10 s: n1 was given up at 300 s, and they are newer than a manual backup",
        ]
        self.assertEqual(list(rules.explain_excuses(list(copies.writes), stored, copies.allowed_losses(), 0)), expected)


class Consents(unittest.TestCase):
    def parse(self, command: str, output: str = "") -> list[Consent]:
        return consents(command.split(), Outcome(0, output, ""), Period(1, 2), "manual")

    def test_output_alone_is_no_consent(self) -> None:
        for command in ("undo last --yes", "volume promote --node n1", "restore r --lost-node n1 --yes --check"):
            self.assertEqual(self.parse(command, "shop/data-db-0 1970-01-01T00:01:00Z"), [])

    def test_a_loss_needs_the_id_of_its_own_volume(self) -> None:
        warning = "PVC shop/data-db-0 would lose the writes since 1970-01-01T00:01:00Z"
        for command, expected in (
            ("volume promote --node n1 --accept loses-writes:shop/data-db-0", [DATABASE]),
            ("volume promote --node n1 --accept loses-writes:shop/other", []),
            ("volume promote --node n1 --accept downtime:shop/data-db-0", []),
            ("volume restore data-db-0 --yes", []),
        ):
            self.assertEqual([it.volume for it in self.parse(command, warning)], expected, command)

    def test_a_refused_command_excuses_nothing(self) -> None:
        errors = "error: nothing was changed\nhint: to continue anyway, add --accept a:b --accept 'c:(d)'\n"
        self.assertEqual(accept_flags(errors), ["--accept", "a:b", "--accept", "c:(d)"])
        words = "volume restore data-db-0 --overwrite".split()
        self.assertEqual(consents(words, Outcome(1, "", errors), Period(1, 2), "manual"), [])

    def test_the_arguments_select_the_volumes_and_the_sources(self) -> None:
        command = "restore r --volumes metadata.name=data-db-0 --overwrite --id"
        self.assertEqual(self.parse(f"{command} advised"), [Consent(DATABASE, 1, 2, BACKUPS)])
        self.assertEqual(self.parse(f"{command} manual")[0].sources, {Source.MANUAL_BACKUP})

    def test_a_stated_time_applies_to_its_own_volume(self) -> None:
        for output, expected in (
            ("would lose the writes since 1970-01-01T00:01:00Z", 59),
            ("would be restored from a backup that is 5s old", -math.inf),
            ("has lost the writes since 1970-01-01T00:01:00Z", -math.inf),
        ):
            found = self.parse("volume promote --node n1 --yes", f"PVC shop/data-db-0 {output}")
            self.assertEqual({it.volume: it.stated for it in found}, {DATABASE: expected, POSTS: -math.inf})


class Mounts(unittest.TestCase):
    def test_a_folder_without_the_mount_is_refused(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            for folder in (Path(directory), Path(directory, "missing")):
                with self.assertRaises(NotOwnMount), own_mount(folder, Path(directory, "disk")):
                    pass
