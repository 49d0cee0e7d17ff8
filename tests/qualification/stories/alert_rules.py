"""Judges the alerts that reached the receiver, against the faults that the test caused or saw. This is pure."""

import itertools
import math
from collections.abc import Iterator
from dataclasses import dataclass, field

from qualification.stories.application import CLAIM, LOG_CLAIM
from qualification.stories.scene import Violation
from qualification.stories.tally import Check
from qualification.stories.witnesses import Fault, Record

OWED_ALERTS = Check(3, "faults whose alert had to reach the receiver")
CHECKS = (OWED_ALERTS,)

# How long each alert waits, from "Alert rules" in docs/reference/monitoring.md.
WAIT_SECONDS = {
    "ServerDiskFull": 0,
    "NodeFilesystemAlmostOutOfSpace": 0,
    "ServerStalled": 10,
    "KubeNodeNotReady": 60,
    "ServerDown": 60,
    "QuorumLost": 60,
    "KubePodCrashLooping": 60,
    "VolumeHeld": 60,
    # The schedule's next backup has to fail first, which takes up to a minute.
    "BackupFailed": 60 + 60,
    "SiteFailing": 90,
    "SiteDown": 120,
    "PodPending": 120,
}

# What the manual allows for detecting a fault and delivering its alert.
DELIVERY_SECONDS = 30

# A server sends these about itself, so they do not need a working API.
WITHOUT_LEADER = {"ServerDiskFull", "ServerStalled", "QuorumLost"}

# Without a write for so long, there may be a new leader, which starts all waits again.
GAP_SECONDS = 8

SITE = "ingress/web in shop"
DATABASE = "statefulset/db in shop"


@dataclass
class AlertVerdict:
    violations: list[Violation] = field(default_factory=list)
    # The number of faults for which a missing alert was, or would have been, a violation.
    judged: int = 0


def judge(record: Record, zero: float, now: float) -> AlertVerdict:
    verdict = AlertVerdict()
    for fault in [*record.faults, *observed_outages(record, now)]:
        arrived = arrival(fault, record)
        due = deadline(fault, record, now)
        # An alert that was already firing proves nothing about this fault.
        if arrived < fault.began:
            continue

        if due < math.inf or fault.is_awaited and arrived <= min(fault.ended, now):
            verdict.judged += 1
        if arrived > due:
            verdict.violations.append(missing_alert(fault, record, due, zero))
    return verdict


def allowed_seconds(fault: Fault) -> float:
    return max(WAIT_SECONDS[name] for name, _ in fault.alerts) + DELIVERY_SECONDS


def arrival(fault: Fault, record: Record) -> float:
    """Returns when the receiver got a right alert that had not ended before the fault, or infinity."""
    notices = [it for it in list(record.alerts) if (it.name, it.subject) in fault.alerts]
    last_before = {(it.name, it.subject): it for it in notices if it.at < fault.began}
    later = [it for it in notices if it.at >= fault.began]
    return min((it.at for it in [*last_before.values(), *later] if it.is_firing), default=math.inf)


def deadline(fault: Fault, record: Record, now: float) -> float:
    """Returns when the fault had lasted for the allowed time without an interruption, or infinity."""
    allowed = allowed_seconds(fault)
    start = fault.began
    for began, ended in sorted(interruptions(fault, record, now)):
        if began < start + allowed:
            start = max(start, ended)

    return start + allowed if start + allowed <= min(fault.ended, now) else math.inf


def interruptions(fault: Fault, record: Record, now: float) -> Iterator[tuple[float, float]]:
    """Yields the periods in which the leader may have changed, or the team may have stopped the database."""
    is_about_database = any(subject == DATABASE for _, subject in fault.alerts)
    for work in list(record.work):
        affects_servers = work.is_on_server or work.name in ("upgrade", "membership")
        if affects_servers and work.name not in fault.machines or is_about_database and work.name == "database":
            yield work.began, work.ended

    if not all(name in WITHOUT_LEADER for name, _ in fault.alerts):
        yield from gaps([-math.inf, *(it.ended for it in list(record.objects)), now])


def observed_outages(record: Record, now: float) -> Iterator[Fault]:
    """Yields the outages that users saw, whatever caused them."""
    for began, ended in gaps([*(at for at, _ in list(record.visits)), now]):
        yield Fault("an outage of the page", {("SiteDown", SITE), ("SiteFailing", SITE)}, began, ended)

    nodes = {row.ended: row.machine for row in list(record.rows)}
    for began, ended in gaps([*nodes, now]):
        alerts = {("KubePodCrashLooping", DATABASE), ("PodPending", DATABASE)}
        alerts |= {("VolumeHeld", f"persistentvolumeclaim/{claim} in shop") for claim in (CLAIM, LOG_CLAIM)}
        # A lost node hides the alerts of its pods.
        alerts |= {("KubeNodeNotReady", f"node/{nodes[at]}") for at in (began, ended) if at in nodes}
        yield Fault("an outage of the database", alerts, began, ended)


def gaps(times: list[float]) -> list[tuple[float, float]]:
    return [(earlier, later) for earlier, later in itertools.pairwise(sorted(times)) if later - earlier > GAP_SECONDS]


def missing_alert(fault: Fault, record: Record, due: float, zero: float) -> Violation:
    expected = " or ".join(f"{name} about {subject}" for name, subject in sorted(fault.alerts))
    notices = [it for it in list(record.alerts) if it.is_firing and it.at >= fault.began]
    received = ", ".join(f"{it.name} about {it.subject} at {it.at - zero:.1f} s" for it in notices)
    details = (
        f"it began at {fault.began - zero:.1f} s, so {expected} was due at {due - zero:.1f} s; "
        f"the receiver got {received or 'nothing'}"
    )
    return Violation(3, f"no alert reports {fault.description} in time", details)
