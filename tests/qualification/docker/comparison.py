"""Decides whether a scenario passes, given what it observed on each side."""

from dataclasses import dataclass, field

HEADING = "## Differences from Docker Compose"


@dataclass(frozen=True)
class Intentional:
    """The two values of an observation that is meant to differ."""

    docker: str
    copepod: str
    # The words with which the manual lists the difference under `HEADING`.
    listed_as: str


# `None` stands for whatever Docker shows, where that depends on the machine.
Expected = str | Intentional | None


@dataclass(frozen=True)
class Observation:
    subject: str
    value: str
    expected: Expected


@dataclass
class Transcript:
    observations: list[Observation] = field(default_factory=list)
    # Why the scenario did not reach its end.
    error: str | None = None


def judge(docker: Transcript, copepod: Transcript, manual: str) -> list[str]:
    """Returns the reasons for which a scenario fails."""
    pairs = zip(docker.observations, copepod.observations, strict=False)
    problems = [
        f"`{theirs.subject}`: {problem}" for theirs, ours in pairs if (problem := compare(theirs, ours, manual))
    ]

    for side, transcript in (("Docker", docker), ("Copepod", copepod)):
        if transcript.error is not None:
            problems.append(f"it stopped on {side}: {transcript.error}")
    if problems:
        return problems

    if [it.subject for it in docker.observations] != [it.subject for it in copepod.observations]:
        return ["the two sides observed different things"]
    return [] if docker.observations else ["it observed nothing"]


def compare(docker: Observation, copepod: Observation, manual: str) -> str | None:
    expected = docker.expected
    values = f"Docker shows {docker.value!r} and Copepod {copepod.value!r}"

    if isinstance(expected, Intentional):
        if docker.value == copepod.value:
            return f"both show {docker.value!r}, so the intentional difference no longer exists"
        if (docker.value, copepod.value) != (expected.docker, expected.copepod):
            return f"{values}, instead of {expected.docker!r} and {expected.copepod!r}"
        if not is_listed(expected, manual):
            return f"the manual's list of differences does not say {expected.listed_as!r}"
        return None

    if expected is not None and docker.value != expected:
        return f"the scenario expects {expected!r}, but {values}"
    if docker.value != copepod.value:
        return values
    return None if docker.value else "both sides show nothing"


def is_listed(difference: Intentional, manual: str) -> bool:
    section = manual.partition(HEADING)[2].partition("\n## ")[0]
    return bool(difference.listed_as) and difference.listed_as in " ".join(section.split())
