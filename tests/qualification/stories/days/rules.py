"""Judges the record of an ordinary day. This is pure.

Copepod's output never excuses a failed request on its own. The test derives from the application which services a
change has to interrupt, and a request may fail only if the plan announced that interruption too.
"""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field
from itertools import groupby

from qualification.stories.alert_rules import DELIVERY_SECONDS
from qualification.stories.days.ledger import LEDGER
from qualification.stories.days.shop import PRODUCTION, Rollout
from qualification.stories.scene import Violation
from qualification.stories.tally import Check

ROWS, JOBS, VERSIONS, REQUESTS, COMMANDS, ALARMS, SITES = range(6, 13)
TITLES = {
    ROWS: "no row is lost",
    JOBS: "no job runs twice or is cut short",
    VERSIONS: "the running version is the released one",
    REQUESTS: "requests fail only in an announced and necessary downtime",
    COMMANDS: "every command succeeds",
    ALARMS: "no alert fires and no status is critical while nothing is wrong",
    SITES: "a protected site opens only if that was accepted",
}

KEPT_ROWS = Check(ROWS, "rows that production had to keep")
RESTORED_ROWS = Check(ROWS, "rows that a restore into staging had to contain")
LEDGER_ROWS = Check(ROWS, "rows that the ledger had to keep")
LEDGER_HANDOVERS = Check(ROWS, "replacements of the ledger's server that could not overlap")
SECOND_PODS = Check(ROWS, "second pods of the ledger that could not start")
DELETIONS = Check(ROWS, "deletions after which the ledger had to have its rows")
JOB_RUNS = Check(JOBS, "jobs that could run only once")
RUNNING_JOBS = Check(JOBS, "jobs that were running on a node when its drain or reboot began")
HANDOVERS = Check(JOBS, "replacements of a scheduler that could not overlap")
VERSIONED_ANSWERS = Check(VERSIONS, "responses and job runs after a change that had only one valid version")
OWED_REQUESTS = Check(REQUESTS, "requests that had to succeed")
DOWNTIMES = Check(REQUESTS, "downtimes that had to be announced and necessary")
DOWNLOAD_REQUESTS = Check(REQUESTS, "requests that had to succeed while a new image was downloaded")
OWED_COMMANDS = Check(COMMANDS, "commands that had to succeed")
CALM_STATUSES = Check(ALARMS, "statuses that could not be critical")
CALM_DOWNTIMES = Check(ALARMS, "statuses that could not be critical although a downtime was announced")
CLOSED_VISITS = Check(SITES, "visits that had to be refused after a file lost its allow list")
CHECKS = (
    KEPT_ROWS,
    RESTORED_ROWS,
    LEDGER_ROWS,
    LEDGER_HANDOVERS,
    SECOND_PODS,
    DELETIONS,
    JOB_RUNS,
    RUNNING_JOBS,
    HANDOVERS,
    VERSIONED_ANSWERS,
    OWED_REQUESTS,
    DOWNTIMES,
    DOWNLOAD_REQUESTS,
    OWED_COMMANDS,
    CALM_STATUSES,
    CALM_DOWNTIMES,
    CLOSED_VISITS,
)

# The services that get requests.
SERVICES = frozenset({"web", "db", LEDGER})

# The services with one pod on a local volume, which every replacement interrupts.
DATABASES = frozenset({"db", LEDGER})

# The activities check the ledger's version. An export reports its start and its end, with its name as the version.
UNVERSIONED = frozenset({LEDGER, "export", "exported"})

ANNOUNCEMENT = re.compile(
    rf"\b(?:{PRODUCTION}|{LEDGER})/(web|db|{LEDGER}) +(?:is down|restarts on(?!.*one replica at a time))"
)


@dataclass(frozen=True)
class Answer:
    """A response of a service, or the report of a job."""

    service: str
    began: float
    ended: float
    version: str
    # The pod or process that answered, and the node that the request was sent to.
    process: str = ""
    node: str = ""


@dataclass(frozen=True)
class FailedRequest:
    service: str
    began: float
    ended: float
    error: str


@dataclass(frozen=True)
class Alarm:
    """An alert that reached the receiver, or a critical problem in the status."""

    at: float
    # "an alert" or "a critical status".
    source: str
    name: str
    description: str


@dataclass
class Change:
    """An activity, from its first command that changes something until its last command has returned."""

    name: str
    began: float
    ended: float = math.inf
    # The new version of each service that it releases.
    versions: Mapping[str, str] = field(default_factory=dict)
    # The services that the plan said would be down, and those that the test expects to be down.
    announced: Set[str] = frozenset()
    necessary: Set[str] = frozenset()
    # When the downtime was over.
    reopened: float = math.inf

    def overlaps(self, request: Answer | FailedRequest) -> bool:
        return request.began <= self.reopened and request.ended >= self.began

    def permits_failure(self, request: Answer | FailedRequest) -> bool:
        return self.overlaps(request) and request.service in self.announced & self.necessary


@dataclass
class Download:
    """The time from the publication of a service's new image until the earliest moment at which a node can have it."""

    service: str
    began: float
    ended: float = math.inf

    def covers(self, request: Answer | FailedRequest) -> bool:
        return request.service == self.service and self.began <= request.began and request.ended < self.ended


@dataclass
class Record:
    # The numbers of the acknowledged rows.
    rows: list[int] = field(default_factory=list)
    ledger_rows: list[int] = field(default_factory=list)
    answers: list[Answer] = field(default_factory=list)
    failures: list[FailedRequest] = field(default_factory=list)
    changes: list[Change] = field(default_factory=list)
    downloads: list[Download] = field(default_factory=list)
    alarms: list[Alarm] = field(default_factory=list)
    # When `status` gave a verdict, and when the team scheduled its backups.
    statuses: list[float] = field(default_factory=list)
    backups_scheduled: float = math.inf


def announced_downtime(plan: str) -> Set[str]:
    if "all workloads are down" in plan:
        return SERVICES
    return set(ANNOUNCEMENT.findall(plan))


def necessary_for_release(changed: Set[str], rollout: Rollout, replicas: int) -> Set[str]:
    """Returns the services that cannot serve while those in `changed` get new pods."""
    if rollout is Rollout.RECREATE or stops_its_only_pod(rollout, replicas):
        return changed & SERVICES
    return changed & DATABASES


def necessary_for_drain(present: Set[str], rollout: Rollout, replicas: int, machines: int) -> Set[str]:
    """Returns the services that cannot serve while a node with pods of those in `present` is drained."""
    if machines == 1 or stops_its_only_pod(rollout, replicas):
        return present & SERVICES
    return present & DATABASES


def stops_its_only_pod(rollout: Rollout, replicas: int) -> bool:
    return replicas == 1 and rollout not in (Rollout.DEFAULT, Rollout.START_FIRST)


def lost_rows(place: str, owed: Sequence[int], stored: Set[int]) -> Iterator[Violation]:
    if lost := sorted(set(owed) - stored):
        details = f"{len(lost)} of {len(owed)} rows, from row {lost[0]} to row {lost[-1]}"
        yield Violation(ROWS, f"rows are missing in {place}", details)


def opened_site(host: str, statuses: Sequence[int | None]) -> Iterator[Violation]:
    """Judges the visits of a stranger while no command has accepted `opens-site` for the host."""
    if admitted := statuses.count(200):
        yield Violation(SITES, "a site opens without consent", f"{host} admitted {admitted} of {len(statuses)} visits")


def scheduled_minute(pod: str) -> int:
    """Returns the minute since 1970 for which the pod of a cron job runs. Its name is `report-MINUTE-SUFFIX`."""
    return int(pod.split("-")[1])


def job_runs(record: Record) -> Counter[tuple[str, str]]:
    """Counts the runs of each job for each occasion, which is a minute, a version or the name of an export."""
    runs: Counter[tuple[str, str]] = Counter()
    for answer in record.answers:
        if answer.service == "report":
            runs[answer.service, f"minute {scheduled_minute(answer.process)}"] += 1
        elif answer.service in ("migrate", "welcome", "export"):
            runs[answer.service, answer.version] += 1
    return runs


def turns(record: Record, service: str) -> list[Answer]:
    """Returns each answer of a service that came from another process than the answer before it."""
    answers = (answer for answer in record.answers if answer.service == service)
    return [next(turn) for _, turn in groupby(answers, lambda answer: answer.process)]


def first_overlap(record: Record, service: str) -> Answer | None:
    """Returns the first answer of a process that still ran after another one had answered."""
    seen = set()
    for turn in turns(record, service):
        if turn.process in seen:
            return turn
        seen.add(turn.process)
    return None


def second_writers(record: Record, zero: float) -> Iterator[Violation]:
    """Two servers on one directory do not lose rows every time, so the overlap itself is the violation."""
    if overlap := first_overlap(record, LEDGER):
        yield Violation(ROWS, "two servers use the ledger's volume at once", f"at {overlap.ended - zero:.1f} s")


def repeated_jobs(record: Record, zero: float) -> Iterator[Violation]:
    for (job, occasion), runs in job_runs(record).items():
        if runs > 1:
            yield Violation(JOBS, f"the job {job} runs twice", f"{runs} runs for {occasion}")

    if overlap := first_overlap(record, "beat"):
        yield Violation(JOBS, "two schedulers run at once", f"at {overlap.ended - zero:.1f} s")


def valid_versions(changes: Sequence[Change], answer: Answer) -> set[str]:
    """Returns the version of the last completed release, and those of releases in progress."""
    valid: set[str] = set()
    for change in changes:
        if answer.service in change.versions and change.began <= answer.ended:
            if change.ended < answer.began:
                valid.clear()
            valid.add(change.versions[answer.service])
    return valid


def wrong_versions(record: Record, zero: float) -> Iterator[Violation]:
    wrong = defaultdict(list)
    for answer in record.answers:
        if answer.service not in UNVERSIONED and answer.version not in valid_versions(record.changes, answer):
            wrong[answer.service].append(answer)

    for service, answers in wrong.items():
        valid = " or ".join(sorted(valid_versions(record.changes, answers[0])))
        details = f"{answers[0].version} instead of {valid}; {span(answers, zero)}"
        yield Violation(VERSIONS, f"{service} does not run the released version", details)


def failed_requests(record: Record, zero: float) -> Iterator[Violation]:
    failures = defaultdict(list)
    for failure in record.failures:
        changes = [change for change in record.changes if change.overlaps(failure)]
        if any(change.permits_failure(failure) for change in changes):
            continue

        if any(failure.service in change.announced for change in changes):
            kind = f"an announced downtime of {failure.service} is not necessary"
        elif any(failure.service in change.necessary for change in changes):
            kind = f"a downtime of {failure.service} is not announced"
        else:
            kind = f"requests to {failure.service} fail"
        failures[kind, changes[0].name if changes else "no change"].append(failure)

    for (kind, name), failed in failures.items():
        yield Violation(REQUESTS, kind, f"during {name}, {span(failed, zero)}: {failed[0].error}")


def early_stops(record: Record, zero: float) -> Iterator[Violation]:
    """No plan can announce a downtime that begins before the new pod is able to start."""
    for download in record.downloads:
        if failed := [failure for failure in record.failures if download.covers(failure)]:
            details = f"{span(failed, zero)}, and the image arrived at {download.ended - zero:.1f} s: {failed[0].error}"
            yield Violation(REQUESTS, f"{download.service} stops before its new image has arrived", details)


def false_alarms(record: Record, zero: float) -> Iterator[Violation]:
    """The only thing that is wrong on an ordinary day is that the set-up has volumes before it has backups."""
    first: dict[tuple[str, str], Alarm] = {}
    for alarm in record.alarms:
        if alarm.name != "VolumeNotBackedUp" or alarm.at > record.backups_scheduled + DELIVERY_SECONDS:
            first.setdefault((alarm.source, alarm.name), alarm)

    for alarm in first.values():
        details = f"at {alarm.at - zero:.1f} s: {alarm.description}"
        yield Violation(ALARMS, f"{alarm.source} reports {alarm.name}", details)


def span(requests: Sequence[Answer | FailedRequest], zero: float) -> str:
    return f"{len(requests)} times from {requests[0].began - zero:.1f} s to {requests[-1].ended - zero:.1f} s"


def judge(record: Record, zero: float) -> list[Violation]:
    """Judges all but the stored rows. Times are reported in seconds since `zero`."""
    return [
        *second_writers(record, zero),
        *repeated_jobs(record, zero),
        *wrong_versions(record, zero),
        *failed_requests(record, zero),
        *early_stops(record, zero),
        *false_alarms(record, zero),
    ]


def exercised(record: Record) -> dict[Check, int]:
    """Counts the cases in which `judge` would have seen a bug."""
    changes = record.changes
    requests: list[Answer | FailedRequest] = [it for it in record.answers if it.service in SERVICES]
    requests += record.failures

    # Before a service's second version, there is no wrong one that it could run.
    updated = [answer for answer in record.answers if valid_versions(changes[1:], answer)]
    return {
        JOB_RUNS: len(job_runs(record)),
        HANDOVERS: len(turns(record, "beat")[1:]),
        LEDGER_HANDOVERS: len(turns(record, LEDGER)[1:]),
        DOWNLOAD_REQUESTS: sum(any(download.covers(it) for download in record.downloads) for it in requests),
        VERSIONED_ANSWERS: sum(len(valid_versions(changes, answer)) == 1 for answer in updated),
        OWED_REQUESTS: sum(not any(change.permits_failure(it) for change in changes) for it in requests),
        DOWNTIMES: sum(any(map(change.overlaps, record.failures)) for change in changes),
        CALM_STATUSES: len(record.statuses),
        CALM_DOWNTIMES: sum(
            any(it.announced and it.began <= at <= it.ended for it in changes) for at in record.statuses
        ),
    }
