"""Runs commands, and writes them down as a person would type them."""

import os
import shlex
import signal
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from qualification.lab import Failure
from qualification.stories import interruption
from qualification.stories.tally import Tally

COMMAND_SECONDS = 90


@dataclass(frozen=True)
class Outcome:
    # None if the command was killed.
    status: int | None
    output: str
    errors: str

    @property
    def ok(self) -> bool:
        return self.status == 0

    @property
    def text(self) -> str:
        return self.output + self.errors


class Shell:
    def __init__(self, environment: Mapping[str, str], transcript: Path) -> None:
        self.environment = {name: value for name, value in environment.items() if "proxy" not in name.lower()}
        self.transcript = transcript
        self.began = time.time()
        self.tally = Tally()
        self.lock = threading.Lock()

    def note(self, text: str) -> None:
        self.write("".join(f"# {line}\n" for line in f"[{time.time() - self.began:.1f} s] {text}".splitlines()))

    def write(self, text: str) -> None:
        with self.lock, self.transcript.open("a") as file:
            file.write(text)

    def ask(
        self, command: Sequence[str | Path], variables: Mapping[str, str] | None = None, seconds: float | None = None
    ) -> Outcome:
        """Runs a command without writing it down."""
        interruption.check()
        with subprocess.Popen(
            command,
            env={**self.environment, **(variables or {})},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
            # Ctrl-C must not reach the command, which may be part of the cleanup.
            start_new_session=True,
        ) as process:
            deadline = time.monotonic() + (seconds or COMMAND_SECONDS)
            try:
                while (remaining := deadline - time.monotonic()) > 0:
                    with suppress(subprocess.TimeoutExpired):
                        output, errors = process.communicate(timeout=min(remaining, 0.5))
                        return Outcome(process.returncode, output, errors)
                    interruption.check()
            except interruption.Interrupted:
                os.killpg(process.pid, signal.SIGKILL)
                raise

            process.kill()
            return Outcome(None, *process.communicate())

    def run(
        self, command: Sequence[str | Path], variables: Mapping[str, str] | None = None, seconds: float | None = None
    ) -> Outcome:
        words = [f"{name}={shlex.quote(value)}" for name, value in (variables or {}).items()]
        words += ["timeout", "-s", "KILL", str(seconds)] if seconds else []
        words += [shlex.join(map(str, command))]
        began = time.time() - self.began
        self.write(f"{' '.join(words)}  # at {began:.1f} s\n")
        outcome = self.ask(command, variables, seconds)
        if outcome.text or not outcome.ok:
            status = "was killed" if outcome.status is None else f"exited with {outcome.status}"
            lines = "".join(f"\n    {line}" for line in outcome.text.splitlines())
            self.note(f"the command of {began:.1f} s {status}{lines}")
        return outcome

    @interruption.deferred()
    def must(self, *command: str | Path) -> str:
        """For what the test itself needs: its failure is no finding about Copepod."""
        outcome = self.run(command)
        if not outcome.ok:
            raise Failure(f"{shlex.join(map(str, command))}: {outcome.text.strip()}")
        return outcome.output.strip()
