"""Timed deploys, and their comparison with a peer and a goal."""

import os
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass, replace

from qualification.part import Context, Result, table
from qualification.speed.builds.link import Link
from qualification.speed.figures import Figure, Figures, compared
from qualification.speed.processes import version_of

# How long both sides may clean up after one step before the next is timed.
SETTLE_SECONDS = 1

Rounds = list[Figures]


@dataclass(frozen=True)
class Comparison:
    title: str
    peer_name: str
    own: Rounds
    peer: Rounds
    # The least ratio that passes, if there is a goal.
    goal: float | None
    what: str = "time"

    @property
    def is_met(self) -> bool:
        ratios = (peer[self.what].value / own[self.what].value for own, peer in zip(self.own, self.peer, strict=True))
        return self.goal is None or statistics.median(ratios) >= self.goal

    @property
    def row(self) -> list[str]:
        own, peer, ratio = compared(self.own, self.peer, self.what)
        goal = "–" if self.goal is None else f"{self.goal:.2f} ×"
        return [self.title, own, self.peer_name, peer, ratio, goal]


def report(comparisons: list[Comparison]) -> Result:
    head = ["Work", "Copepod", "Compared with", f"Docker {version_of('dockerd', '--version')}", "Ratio", "Goal"]
    rows = [comparison.row for comparison in comparisons]
    return Result(all(comparison.is_met for comparison in comparisons), table(head, rows))


def timed(command: Callable[[], object], link: Link | None = None) -> Figures:
    os.sync()
    time.sleep(SETTLE_SECONDS)

    n_earlier = link.n_bytes if link else 0
    began = time.monotonic()
    command()

    figures = {"time": Figure(time.monotonic() - began, "s")}
    if link:
        figures["bytes"] = Figure((link.n_bytes - n_earlier) / 1e6, "MB")
    return figures


def with_rounds(context: Context, rounds: int) -> Context:
    return replace(context, effort=replace(context.effort, rounds=rounds))
