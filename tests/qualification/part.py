"""What a part is given, and what it returns."""

import os
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from qualification.effort import Effort
from qualification.lab import ROOT, Failure

TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")


class NotRun(Exception):
    """Something that the part needs is missing."""


@dataclass(frozen=True)
class Result:
    passed: bool
    # Markdown for `results.md`.
    text: str


@dataclass(frozen=True)
class Context:
    copepod: Path
    # The part's own directory, for logs and reports.
    work: Path
    suites: Path | None
    effort: Effort = Effort()

    def suite(self, name: str, *files: str) -> Path:
        """The folder of a program or suite that is not part of this repository."""
        if self.suites is None:
            raise NotRun(f"it needs --suites, with {name}/")
        if missing := [file for file in files if not (self.suites / name / file).exists()]:
            raise NotRun(f"{self.suites / name} lacks {', '.join(missing)}")
        return self.suites / name

    def peer(self, name: str, *files: str) -> Path | None:
        """The folder of a program to compare with; `None` in a quick look at Copepod alone."""
        return self.suite(name, *files) if self.effort.has_peers else None

    def run(
        self, command: Sequence[str | Path], environment: Mapping[str, str] | None = None, directory: Path = ROOT
    ) -> tuple[bool, str]:
        """Whether the command succeeds, and all that it prints. That is added to `output.log` meanwhile."""
        with (self.work / "output.log").open("a+", errors="replace") as log:
            start = log.tell()
            done = subprocess.run(
                command, cwd=directory, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
            log.seek(start)
            return done.returncode == 0, log.read()

    def built(self, package: str, program: str) -> Path:
        """A program of the checkout. Beside the command line, it shares the crates that a release has compiled."""
        cargo = ["cargo", "build", "--release", "--locked", "-p", "copepod-cli", "-p", package, "--bin", program]
        if not self.run(cargo)[0]:
            raise Failure(f"{program} does not compile")
        return TARGET / "release" / program


def table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    def line(cells: Sequence[object]) -> str:
        return "| " + " | ".join(str(cell).replace("|", "\\|") for cell in cells) + " |"

    return "\n".join([line(head), "|---" * len(head) + "|", *map(line, rows)])


def passed_of(n_passed: int, n_tests: int) -> str:
    """The sentence that the manual takes from the result of a suite."""
    return f"{n_passed} of {n_tests} passed."


def number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"
