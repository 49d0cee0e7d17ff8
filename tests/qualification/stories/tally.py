"""Counts how much one story has checked."""

import threading
from collections import Counter
from dataclasses import dataclass, field


@dataclass(frozen=True, order=True)
class Check:
    """One way in which a rule is judged."""

    rule: int
    # What is counted, in the plural, such as "rows that had to survive".
    cases: str


@dataclass
class Tally:
    # The acknowledged rows, how many of them the rules would have allowed to be lost, and how many were lost.
    rows: int = 0
    excusable_rows: int = 0
    lost_rows: int = 0
    # What made rows excusable, with one line for each cause.
    excuses: list[str] = field(default_factory=list)
    # The names of the steps that ran, in order.
    taken: list[str] = field(default_factory=list)
    # The name of each step that was not possible, and the reason.
    skipped: list[tuple[str, str]] = field(default_factory=list)
    commands: int = 0
    failed_commands: int = 0
    # The command line and the error of each failure that the story does not explain.
    unexpected_failures: list[str] = field(default_factory=list)
    exercised: Counter[Check] = field(default_factory=Counter)
    # Steps run in threads.
    lock: threading.Lock = field(default_factory=threading.Lock, repr=False, compare=False)

    def exercise(self, check: Check, times: int = 1) -> None:
        """Counts cases in which a bug in the product would have failed the check."""
        with self.lock:
            self.exercised[check] += times

    def cases_of(self, rule: int) -> int:
        return sum(times for check, times in self.exercised.items() if check.rule == rule)

    def count_command(self, command: str, error: str | None, may_fail: bool = False) -> None:
        """Counts a command of a user. `error` is None if the command succeeded."""
        with self.lock:
            self.commands += 1
            if error is not None:
                self.failed_commands += 1
                if not may_fail:
                    self.unexpected_failures.append(f"{command}: {error.strip()}")
