"""Judges what the witnesses saw. This is pure."""

import itertools
from collections.abc import Iterator

from qualification.stories.scene import Excuses, Period, Violation
from qualification.stories.witnesses import BlogProcess, Record, Write

# The slowest alert about an outage waits three minutes, and is then delivered.
ALERT_SECONDS = 200

# A pod may end this long after the fault that explains it: a node that is back first stops what it has lost. That needs a
# server, so only the seconds count in which the API took a write.
AFTERMATH_SECONDS = 45

# With a server for so long, a node has learnt that it was given up, and has stopped its pods.
CONTACT_SECONDS = 15

# A witness sees a process for the last time up to this long before it ends.
GLANCE_SECONDS = 8


def missing(writes: list[Write], stored: set[int], excused: list[Period]) -> list[Write]:
    absent = [it for it in writes if it.number not in stored]
    # The kernel of a machine that was switched off may still deliver an acknowledgement when it is on again.
    return [
        it
        for it in absent
        if not any(period.covers(at, it.machine) for period in excused for at in (it.began, it.ended))
    ]


def lost_rows(writes: list[Write], stored: set[int], excuses: Excuses) -> list[Write]:
    owed = [it for it in writes if not (it.is_in_new_database and excuses.new_database)]
    # A destroyed volume also had the rows of its former nodes. Those count for as long as such a node has its copy.
    destroyed = [it for it in excuses.lost_rows if it.machine]
    inherited = [
        Period(period.begins, min(period.ends, until), node)
        for period in destroyed
        for node, until in excuses.emptied.items()
    ]
    return missing(owed, stored, excuses.lost_rows + inherited)


def guaranteed_rows(record: Record, excuses: Excuses) -> list[Write]:
    """All but those of a node that was given up, and was started nevertheless while no server could tell it so."""

    def seconds_with_api(begins: float, ends: float) -> int:
        return sum(begins < it.ended < ends for it in record.objects)

    def is_unfenced(row: Write, returned: float) -> bool:
        found_no_server = seconds_with_api(returned, returned + CONTACT_SECONDS) < CONTACT_SECONDS / 3
        return returned < row.ended and found_no_server and seconds_with_api(returned, row.ended) < CONTACT_SECONDS

    return [
        row
        for row in list(record.rows)
        if not any(node == row.machine and is_unfenced(row, at) for node, at in excuses.returns)
    ]


def losses(what: str, lost: list[Write], began: float) -> Iterator[Violation]:
    if lost:
        machines = ", ".join(sorted({it.machine for it in lost}))
        when = f"from {lost[0].ended - began:.1f} s to {lost[-1].ended - began:.1f} s"
        yield Violation(1, f"acknowledged {what} are lost", f"{len(lost)}, which {machines} acknowledged {when}")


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


def silent_outages(record: Record, began: float, ended: float) -> Iterator[Violation]:
    """An outage that lasts is an alert, provided that a server could send one."""
    signs = {"the page": [at for at, _ in record.visits], "the database": [it.ended for it in record.rows]}
    for name, times in signs.items():
        for start, end in itertools.pairwise([*sorted(times), ended]):
            # The API's writer tries once a second.
            seconds_with_api = sum(start < it.ended < end for it in record.objects)
            if seconds_with_api > ALERT_SECONDS and not any(start < at < end for at, _ in record.alerts):
                yield Violation(3, f"an outage of {name} raises no alert", f"from {start - began:.1f} s on")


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
        causes = excuses.ended_pods + (excuses.silences if process.name == "front" else [])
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
