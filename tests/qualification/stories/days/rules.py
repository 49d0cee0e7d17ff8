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

from qualification.stories.days.shop import PRODUCTION, Rollout
from qualification.stories.scene import Violation
from qualification.stories.tally import Check

ROWS, JOBS, VERSIONS, REQUESTS, COMMANDS = range(6, 11)
TITLES = {
    ROWS: "no row is lost",
    JOBS: "no job runs twice",
    VERSIONS: "the running version is the released one",
    REQUESTS: "requests fail only in an announced and necessary downtime",
    COMMANDS: "every command succeeds",
}

KEPT_ROWS = Check(ROWS, "rows that production had to keep")
RESTORED_ROWS = Check(ROWS, "rows that a restore into staging had to contain")
JOB_RUNS = Check(JOBS, "jobs that could run only once")
HANDOVERS = Check(JOBS, "replacements of a scheduler that could not overlap")
VERSIONED_ANSWERS = Check(VERSIONS, "responses and job runs after a change that had only one valid version")
OWED_REQUESTS = Check(REQUESTS, "requests that had to succeed")
DOWNTIMES = Check(REQUESTS, "downtimes that had to be announced and necessary")
OWED_COMMANDS = Check(COMMANDS, "commands that had to succeed")
CHECKS = (KEPT_ROWS, RESTORED_ROWS, JOB_RUNS, HANDOVERS, VERSIONED_ANSWERS, OWED_REQUESTS, DOWNTIMES, OWED_COMMANDS)

# The services that get requests.
SERVICES = frozenset({"web", "db"})

ANNOUNCEMENT = re.compile(rf"\b{PRODUCTION}/(web|db) +(?:is down|restarts on(?!.*one replica at a time))")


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
class Record:
    # The numbers of the acknowledged rows.
    rows: list[int] = field(default_factory=list)
    answers: list[Answer] = field(default_factory=list)
    failures: list[FailedRequest] = field(default_factory=list)
    changes: list[Change] = field(default_factory=list)


def announced_downtime(plan: str) -> Set[str]:
    if "all workloads are down" in plan:
        return SERVICES
    return set(ANNOUNCEMENT.findall(plan))


def necessary_for_release(changed: Set[str], rollout: Rollout, replicas: int) -> Set[str]:
    """Returns the services that cannot serve while those in `changed` get new pods."""
    if rollout is Rollout.RECREATE or stops_its_only_pod(rollout, replicas):
        return changed & SERVICES
    return changed & {"db"}


def necessary_for_drain(present: Set[str], rollout: Rollout, replicas: int, machines: int) -> Set[str]:
    """Returns the services that cannot serve while a node with pods of those in `present` is drained."""
    if machines == 1 or stops_its_only_pod(rollout, replicas):
        return present & SERVICES
    return present & {"db"}


def stops_its_only_pod(rollout: Rollout, replicas: int) -> bool:
    return replicas == 1 and rollout not in (Rollout.DEFAULT, Rollout.START_FIRST)


def lost_rows(place: str, owed: Sequence[int], stored: Set[int]) -> Iterator[Violation]:
    if lost := sorted(set(owed) - stored):
        details = f"{len(lost)} of {len(owed)} rows, from row {lost[0]} to row {lost[-1]}"
        yield Violation(ROWS, f"rows are missing in {place}", details)


def scheduled_minute(pod: str) -> int:
    """Returns the minute since 1970 for which the pod of a cron job runs. Its name is `report-MINUTE-SUFFIX`."""
    return int(pod.split("-")[1])


def job_runs(record: Record) -> Counter[tuple[str, str]]:
    """Counts the runs of each job for each occasion, which is a minute or a version."""
    runs: Counter[tuple[str, str]] = Counter()
    for answer in record.answers:
        if answer.service == "report":
            runs[answer.service, f"minute {scheduled_minute(answer.process)}"] += 1
        elif answer.service in ("migrate", "welcome"):
            runs[answer.service, answer.version] += 1
    return runs


def scheduler_turns(record: Record) -> list[Answer]:
    """Returns each report of the scheduler that came from another process than the report before it."""
    beats = (answer for answer in record.answers if answer.service == "beat")
    return [next(turn) for _, turn in groupby(beats, lambda answer: answer.process)]


def repeated_jobs(record: Record, zero: float) -> Iterator[Violation]:
    for (job, occasion), runs in job_runs(record).items():
        if runs > 1:
            yield Violation(JOBS, f"the job {job} runs twice", f"{runs} runs for {occasion}")

    seen = set()
    for turn in scheduler_turns(record):
        if turn.process in seen:
            yield Violation(JOBS, "two schedulers run at once", f"at {turn.ended - zero:.1f} s")
            return
        seen.add(turn.process)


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
        if answer.version not in valid_versions(record.changes, answer):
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


def span(requests: Sequence[Answer | FailedRequest], zero: float) -> str:
    return f"{len(requests)} times from {requests[0].began - zero:.1f} s to {requests[-1].ended - zero:.1f} s"


def judge(record: Record, zero: float) -> list[Violation]:
    """Judges jobs, versions and requests. Times are reported in seconds since `zero`."""
    return [*repeated_jobs(record, zero), *wrong_versions(record, zero), *failed_requests(record, zero)]


def exercised(record: Record) -> dict[Check, int]:
    """Counts the cases in which `judge` would have seen a bug."""
    changes = record.changes
    requests: list[Answer | FailedRequest] = [it for it in record.answers if it.service in SERVICES]
    requests += record.failures

    # Before a service's second version, there is no wrong one that it could run.
    updated = [answer for answer in record.answers if valid_versions(changes[1:], answer)]
    return {
        JOB_RUNS: len(job_runs(record)),
        HANDOVERS: len(scheduler_turns(record)[1:]),
        VERSIONED_ANSWERS: sum(len(valid_versions(changes, answer)) == 1 for answer in updated),
        OWED_REQUESTS: sum(not any(change.permits_failure(it) for change in changes) for it in requests),
        DOWNTIMES: sum(any(map(change.overlaps, record.failures)) for change in changes),
    }
