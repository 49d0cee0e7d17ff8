"""Judges what the witnesses saw. This is pure."""

import itertools
import math
from collections.abc import Iterator, Sequence

from qualification.stories.history import AllowedLoss, Period
from qualification.stories.scene import Excuses, Violation
from qualification.stories.witnesses import BlogProcess, Reading, Record, Write

# A pod may end this long after the fault that explains it: a node that is back first stops what it has lost. That needs a
# server, so only the seconds count in which the API took a write.
AFTERMATH_SECONDS = 45

# With a server for so long, a node has learnt that it was given up, and has stopped its pods.
CONTACT_SECONDS = 15

# A witness sees a process for the last time up to this long before it ends.
GLANCE_SECONDS = 8


def unexcused(writes: list[Write], excused: Sequence[Period]) -> list[Write]:
    # The kernel of a machine that was switched off may still deliver an acknowledgement when it is on again.
    return [
        it
        for it in writes
        if not any(period.covers(at, it.machine) for period in excused for at in (it.began, it.ended))
    ]


def volume_losses(
    rule: int, what: str, lost: list[Write], allowed: Sequence[Period], announced: Sequence[Period], began: float
) -> Iterator[Violation]:
    """Requires of each lost write that no copy should have had it, and that no command said that it would be kept."""
    owed = unexcused(lost, allowed)
    yield from losses(rule, f"acknowledged {what} are lost", owed, began)

    unannounced = [it for it in unexcused(lost, announced) if it not in owed]
    yield from losses(rule, f"{what} are lost from before the stated time", unannounced, began)


def early_losses(
    rows: list[Write], stored: set[int], readings: list[Reading], allowed: list[AllowedLoss], began: float
) -> Iterator[Violation]:
    """Finds lost rows that were already missing before the fault or the command that would excuse them."""
    excused = [it for it in rows if it.number not in stored and not unexcused([it], allowed)]
    runs = {it.run for it in rows}
    for reading in (it for it in readings if it.run in runs):
        missing = [it for it in excused if it.ended < reading.began and it.number not in reading.stored]
        if owed := unexcused(missing, [it for it in allowed if it.caused_at <= reading.began]):
            yield from losses(1, "rows are lost before the fault that would excuse it", owed, began)
            return


def comparable_rows(rows: list[Write], reading: Reading, deletions: Sequence[Period]) -> list[Write]:
    """Returns the rows that both volumes of a reading must agree on. A deleted PVC separates them until it is back."""
    joined = max((it.ends for it in deletions if it.begins < reading.began), default=-math.inf)
    return [it for it in rows if joined < it.began and it.ended < reading.began]


def mixed_volumes(rows: list[Write], reading: Reading, began: float) -> Iterator[Violation]:
    """Requires that a pod's two volumes are from the same moment, whichever rows that moment has.

    A row is committed first and logged then. So the log never has a row that the table is missing, and the table has
    one that the log is missing only if the copy was taken between the two, before the same run wrote its next row.
    """
    if reading.logged is None:
        return

    only_logged = [it for it in rows if it.number in reading.logged and it.number not in reading.stored]
    only_stored = [
        row
        for row, following in itertools.pairwise(rows)
        if row.run == following.run and {row.number, following.number} <= reading.stored
        if row.number not in reading.logged
    ]
    if differing := sorted(only_logged + only_stored, key=lambda it: it.ended):
        details = (
            f"at {reading.began - began:.1f} s, {len(only_stored)} rows are only in the table and {len(only_logged)} "
            f"only in the log; they are from {differing[0].ended - began:.1f} s to {differing[-1].ended - began:.1f} s"
        )
        yield Violation(1, "a pod's volumes are from different moments", details)


def explain_excuses(rows: list[Write], stored: set[int], allowed: list[AllowedLoss], began: float) -> Iterator[str]:
    """Says what made rows excusable. A row counts for the earliest cause."""
    for loss in sorted(allowed, key=lambda it: it.caused_at):
        owed = unexcused(rows, [loss])
        if excused := set(rows).difference(owed):
            lost = sum(it.number not in stored for it in excused)
            yield (
                f"{len(excused)} rows ({lost} lost) since {loss.begins - began:.0f} s: "
                f"{loss.cause} at {loss.caused_at - began:.0f} s, and they are newer than {loss.copy}"
            )
        rows = owed


def gaps(writes: list[Write], stored: set[int]) -> int:
    """Counts how often a volume continued from an older copy."""
    return sum(one.number in stored and other.number not in stored for one, other in itertools.pairwise(writes))


def handovers(writes: list[Write]) -> int:
    return sum(one.machine != other.machine for one, other in itertools.pairwise(writes))


def guaranteed(writes: list[Write], record: Record, excuses: Excuses) -> list[Write]:
    """All but those of a node that was given up, and was started nevertheless while no server could tell it so."""

    def seconds_with_api(begins: float, ends: float) -> int:
        return sum(begins < it.ended < ends for it in record.objects)

    def is_unfenced(row: Write, returned: float) -> bool:
        found_no_server = seconds_with_api(returned, returned + CONTACT_SECONDS) < CONTACT_SECONDS / 3
        return returned < row.ended and found_no_server and seconds_with_api(returned, row.ended) < CONTACT_SECONDS

    return [
        row
        for row in list(writes)
        if not any(node == row.machine and is_unfenced(row, at) for node, at in excuses.returns)
    ]


def losses(rule: int, kind: str, lost: list[Write], began: float) -> Iterator[Violation]:
    if lost:
        machines = ", ".join(sorted({it.machine for it in lost}))
        when = f"from {lost[0].ended - began:.1f} s to {lost[-1].ended - began:.1f} s"
        yield Violation(rule, kind, f"{len(lost)}, which {machines} acknowledged {when}")


def twins(rows: list[Write], began: float) -> Iterator[Violation]:
    runs: dict[str, list[Write]] = {}
    for row in rows:
        runs.setdefault(row.run, []).append(row)
    for one, other in itertools.combinations(runs.values(), 2):
        at = max(one[0].ended, other[0].ended)
        if at < min(one[-1].began, other[-1].began):
            details = f"on {one[0].machine} and {other[0].machine}, at {at - began:.1f} s"
            yield Violation(2, "two copies acknowledge writes", details)


def readmissions(record: Record, began: float) -> Iterator[Violation]:
    for revoked, server, at in record.readmitted[:1]:
        yield Violation(2, "a revoked credential works", f"that of {revoked.user}, at {server} at {at - began:.1f} s")


def stale_watches(record: Record, began: float) -> Iterator[Violation]:
    for server, since in record.stale_watches[:1]:
        yield Violation(3, "a watch gets bookmarks and misses changes", f"at {server}, from {since - began:.1f} s on")


def second_team(
    record: Record, excuses: Excuses, setbacks: list[float], first_step: float, began: float, ended: float
) -> Iterator[Violation]:
    processes = sorted(record.blog.values(), key=lambda it: it.first_seen)
    if len({it.data for it in processes if it.name == "posts"}) > 1:
        yield Violation(5, "the second team's pod runs on other data", "posts")
    for process in processes:
        # A state that goes back does not know the pods that were created since.
        is_forgotten = process.first_seen > first_step and any(
            is_near(process, Period(at, at), record) for at in setbacks
        )
        causes = excuses.ended_pods + (excuses.silences if process.name == "front" else excuses.repairs)
        is_explained = is_forgotten or any(is_near(process, it, record) for it in causes if it.machine == process.node)
        # The replacement of a pod whose node came back first.
        is_spare = any(
            it.name == process.name and it.first_seen < process.first_seen < process.last_seen < it.last_seen
            for it in processes
        )
        if process.last_seen < ended - GLANCE_SECONDS and not is_explained and not is_spare:
            details = f"on {process.node}, at {process.last_seen - began:.1f} s"
            yield Violation(5, f"the second team's {process.name} ends without a cause", details)


def is_near(process: BlogProcess, cause: Period, record: Record) -> bool:
    seconds_with_api = sum(cause.ends < it.ended < process.last_seen for it in record.objects)
    return cause.begins - GLANCE_SECONDS <= process.last_seen and seconds_with_api <= AFTERMATH_SECONDS
