"""What `tests/stories` needs from each kind of story."""

import shlex
import textwrap
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from qualification.stories.plot import Story
from qualification.stories.scene import Programs, Violation
from qualification.stories.tally import Check, Tally


@dataclass(frozen=True)
class Setting:
    """Where and with what one story runs."""

    programs: Programs
    # The name of a local cluster that does not exist yet.
    lab: str
    # The folder for logs, files and `commands.sh`. It already contains `story.json`.
    directory: Path
    recovery_seconds: float


@dataclass(frozen=True)
class Verdict:
    violations: list[Violation]
    tally: Tally


@dataclass(frozen=True)
class PlantedBug:
    """A bug outside the product and the judge, with the violation that its story must report."""

    name: str
    rule: int
    # The exact `Violation.kind`.
    violation: str
    story: Story
    # Bash that runs in place of the binary, with the same arguments. Unless it exits, the binary then runs with "$@".
    # $REAL is the binary, and $STORY is the story's folder.
    wrapper: str

    def script(self, binary: Path, directory: Path) -> str:
        variables = f"REAL={shlex.quote(str(binary))} STORY={shlex.quote(str(directory))}"
        return f'#!/bin/bash\n{variables}\n{textwrap.dedent(self.wrapper)}\nexec "$REAL" "$@"\n'

    def is_found_by(self, verdict: Verdict) -> bool:
        return any(it.rule == self.rule and it.kind == self.violation for it in verdict.violations)


@dataclass(frozen=True)
class Kind:
    name: str
    # A short title for the number of each rule.
    rules: Mapping[int, str]
    checks: Sequence[Check]
    steps: Sequence[str]
    default_length: int
    # Takes the seed, the number of steps, and whether the last release is available.
    draw: Callable[[int, int, bool], Story]
    # Creates the cluster, runs the story, and removes the cluster. Raises `Failure` if the story cannot be run.
    tell: Callable[[Story, Setting], Verdict]
    planted_bugs: Sequence[PlantedBug]
