"""Reads the data at the end of a story, and applies rules 1, 2 and 5 to it."""

import time
from collections.abc import Callable, Iterator

from qualification.stories import clients, rules
from qualification.stories.data_steps import LIVE_PROMOTIONS, STANDBY_UPDATES, STANDBYS
from qualification.stories.history import DATABASE, POSTS
from qualification.stories.scene import Scene, Violation
from qualification.stories.tally import Check

# A busy machine may miss the timeout of several reads in a row.
READ_ATTEMPTS = 10

OWED_ROWS = Check(1, "rows that had to survive")
OWED_OBJECTS = Check(1, "objects that had to survive")
RECOVERIES = Check(1, "recoveries of the database from a copy")
VOLUME_PAIRS = Check(1, "restarts of the database at which its two volumes were compared")
HANDOVERS = Check(2, "changes of a volume's node")
REVOCATIONS = Check(2, "revoked credentials that were tried")
OWED_POSTS = Check(5, "posts of the second team that had to survive")
BLOG_PROCESSES = Check(5, "processes of the second team")

CHECKS = (
    OWED_ROWS,
    OWED_OBJECTS,
    RECOVERIES,
    VOLUME_PAIRS,
    STANDBYS,
    STANDBY_UPDATES,
    HANDOVERS,
    LIVE_PROMOTIONS,
    REVOCATIONS,
    OWED_POSTS,
    BLOG_PROCESSES,
)


def judge(scene: Scene, first_step: float, faults_ended: float) -> Iterator[Violation]:
    """Judges all writes, but counts only those before `faults_ended`, because the later ones were hardly at risk."""
    record, tally, zero = scene.record, scene.shell.tally, scene.shell.began

    yield from rules.second_team(record, scene.excuses, scene.setbacks, first_step, zero, time.time())
    tally.exercise(BLOG_PROCESSES, len(record.blog))

    yield from judge_rows(scene, faults_ended)
    yield from judge_volume_pairs(scene)
    yield from judge_posts(scene, faults_ended)
    yield from judge_objects(scene, faults_ended)

    for writes in (record.rows, record.posts):
        guaranteed = rules.guaranteed(writes, record, scene.excuses)
        yield from rules.twins(guaranteed, zero)
        tally.exercise(HANDOVERS, rules.handovers(guaranteed))

    yield from rules.readmissions(record, zero)
    tally.exercise(REVOCATIONS, sum(bool(it.refused_by) for it in record.revoked))


def judge_rows(scene: Scene, faults_ended: float) -> Iterator[Violation]:
    guaranteed = rules.guaranteed(scene.record.rows, scene.record, scene.excuses)
    rows = [it for it in guaranteed if not (it.is_in_new_database and scene.excuses.new_database)]
    stored = answer_of(scene.witnesses.stored_rows)
    if stored is None:
        yield from unreadable(scene, 1, "rows")
        return

    zero = scene.shell.began
    copies = scene.copies(DATABASE)
    allowed = copies.allowed_losses()
    announced = copies.announced_losses(trusts_clocks=not scene.wrong_clocks)
    for period in announced:
        scene.shell.note(f"rows from {period.begins - zero:.1f} s to {period.ends - zero:.1f} s may be lost")
    yield from rules.volume_losses(1, "rows", [it for it in rows if it.number not in stored], allowed, announced, zero)
    yield from rules.early_losses(rows, stored, scene.record.readings, allowed, zero)

    tally = scene.shell.tally
    at_risk = [it for it in scene.record.rows if it.ended < faults_ended]
    owed = sum(it.ended < faults_ended for it in rules.unexcused(rows, announced))
    tally.rows = len(at_risk)
    tally.excusable_rows = len(at_risk) - owed
    tally.lost_rows = sum(it.number not in stored for it in at_risk)
    tally.exercise(OWED_ROWS, owed)
    tally.exercise(RECOVERIES, rules.gaps(rows, stored))

    tally.excuses += rules.explain_excuses([it for it in rows if it.ended < faults_ended], stored, announced, zero)
    if unfenced := set(at_risk).difference(guaranteed):
        tally.excuses.append(f"{len(unfenced)} rows: a node that was given up returned, and found no server")
    if in_new_database := set(at_risk).intersection(guaranteed).difference(rows):
        tally.excuses.append(f"{len(in_new_database)} rows: they were in the empty volume that replaced a deleted PVC")


def judge_volume_pairs(scene: Scene) -> Iterator[Violation]:
    compared = set()
    for reading in (it for it in list(scene.record.readings) if it.logged is not None):
        rows = rules.comparable_rows(list(scene.record.rows), reading, scene.history.deletions)
        if rows and rows[-1].run != reading.run:
            compared.add(reading.run)

        # All later readings would report the same rows.
        if violations := list(rules.mixed_volumes(rows, reading, scene.shell.began)):
            yield from violations
            break
    scene.shell.tally.exercise(VOLUME_PAIRS, len(compared))


def judge_posts(scene: Scene, faults_ended: float) -> Iterator[Violation]:
    posts = rules.guaranteed(scene.record.posts, scene.record, scene.excuses)
    stored = answer_of(scene.witnesses.stored_posts)
    if stored is None:
        yield from unreadable(scene, 5, "posts")
        return

    copies = scene.copies(POSTS)
    announced = copies.announced_losses(trusts_clocks=not scene.wrong_clocks)
    lost = [it for it in posts if it.number not in stored]
    yield from rules.volume_losses(5, "posts", lost, copies.allowed_losses(), announced, scene.shell.began)
    scene.shell.tally.exercise(OWED_POSTS, sum(it.ended < faults_ended for it in rules.unexcused(posts, announced)))


def judge_objects(scene: Scene, faults_ended: float) -> Iterator[Violation]:
    owed = rules.unexcused(list(scene.record.objects), scene.excuses.lost_objects)
    stored = answer_of(scene.witnesses.stored_objects)
    if stored is None:
        yield from unreadable(scene, 1, "objects")
        return

    lost = [it for it in owed if it.number not in stored]
    yield from rules.losses(1, "acknowledged objects are lost", lost, scene.shell.began)
    scene.shell.tally.exercise(OWED_OBJECTS, sum(it.ended < faults_ended for it in owed))


def unreadable(scene: Scene, rule: int, what: str) -> Iterator[Violation]:
    # A cluster that has not recovered is already a violation.
    if not scene.violations:
        yield Violation(rule, f"the {what} cannot be read", "")


def answer_of(question: Callable[[], set[int]]) -> set[int] | None:
    for _ in range(READ_ATTEMPTS):
        try:
            return question()
        except clients.UNANSWERED:
            time.sleep(2)
    return None
