"""Plays a story on Kubernetes and on Copepod in step, and compares the two worlds after each step."""

import secrets
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from random import Random
from typing import Any

from qualification.lab import Failure
from qualification.twins import kubelet
from qualification.twins.clock import Clock, Silence
from qualification.twins.intentional import Comparison
from qualification.twins.objects import is_terminating, owner_kinds, uid
from qualification.twins.plane import Plane
from qualification.twins.snapshot import BUDGET_STATUS, STATUS, Snapshot
from qualification.twins.steps import APP, Step, Story
from qualification.twins.world import World

# A step that is still not done after so many repetitions is a rollout that never ends.
REPETITIONS_MAX = 60

# Worlds that keep changing for so many seconds have a controller that never comes to rest.
SETTLE_SECONDS_MAX = 180

# A story that shows a difference is played again, and waits this many times longer after each step.
SLOWDOWNS = (1, 2, 2)


@dataclass(frozen=True)
class StoryKind:
    name: str
    title: str
    story: Callable[[Random], Story]
    seeds: int
    # A step is over when the worlds are equal, and have not changed for so many seconds.
    quiet_seconds: float = 0.4
    # A difference counts when the worlds have not changed for so many seconds. It must outlast the backoffs.
    patience_seconds: float = 14


@dataclass(frozen=True)
class Difference:
    step: int
    fact: str
    kubernetes: Any
    copepod: Any


@dataclass
class Playback:
    """The result of playing a story once."""

    log: list[str] = field(default_factory=list)
    differences: list[Difference] = field(default_factory=list)
    # The names of the intentional differences that occurred.
    intentional: set[str] = field(default_factory=set)
    steps: int = 0
    is_complete: bool = False


def judge(play: Callable[[int], Playback]) -> list[Playback]:
    """Plays a story until the control planes agree, and returns all playbacks. The last one is the result.

    Kubernetes' controllers race with each other, so a playback can differ by chance. A story fails if all of them do.
    """
    playbacks: list[Playback] = []

    for slowdown in SLOWDOWNS:
        playbacks.append(play(slowdown))
        if not playbacks[-1].differences:
            break

    return playbacks


def play(planes: Sequence[Plane], clock: Clock, kind: StoryKind, seed: int, slowdown: int) -> Playback:
    """Plays a story in two new worlds. The first plane is Kubernetes."""
    namespace = f"{kind.name}{seed}-{secrets.token_hex(2)}"

    with ExitStack() as stack:
        worlds = [stack.enter_context(closing(World(plane, namespace))) for plane in planes]
        player = Player(worlds, clock, kind.quiet_seconds * slowdown, kind.patience_seconds)
        player.playback.is_complete = all(map(player.take, kind.story(Random(f"{kind.name}{seed}"))))
        return player.playback


class Player:
    def __init__(self, worlds: Sequence[World], clock: Clock, quiet_seconds: float, patience_seconds: float) -> None:
        self.worlds = worlds
        self.clock = clock
        self.quiet_seconds = quiet_seconds
        self.patience_seconds = patience_seconds
        self.playback = Playback()
        self.comparison = self.compare(None)

    def take(self, step: Step) -> bool:
        """Takes a step, and returns whether the story can continue."""
        self.playback.steps += 1
        self.playback.log.append(f"{self.playback.steps}. {step.description}")
        if step.repeat_while is None:
            return self.take_once(step)

        for _ in range(REPETITIONS_MAX):
            if not any(map(step.repeat_while, self.worlds)):
                return True
            if not self.take_once(step):
                return False

        raise Failure(f"in {self.worlds[0].namespace}, this step does not end: {step.description}")

    def take_once(self, step: Step) -> bool:
        """Acts and compares. The story can continue while the same things exist and run in both worlds."""
        for world in self.worlds:
            world.responses.clear()
            step.action(world)

        self.comparison = self.settle()
        self.playback.intentional.update(self.comparison.intentional.values())
        for fact in self.new_differences(self.comparison):
            self.playback.differences.append(Difference(self.playback.steps, fact, *self.comparison.differences[fact]))

        self.log_state()
        return runs_the_same(self.comparison)

    def settle(self) -> Comparison:
        """Waits until the worlds agree, or until their differences have lasted too long to be a delay."""
        silence = Silence(self.clock, self.worlds)
        deadline = self.clock.now() + SETTLE_SECONDS_MAX
        is_budget_refreshed = False

        while self.clock.now() < deadline:
            self.clock.wait_for_tick()
            self.remove_short_lived_pods()
            if silence.seconds() < self.quiet_seconds:
                continue

            comparison = self.compare(self.comparison)
            if self.is_settled(comparison) or silence.seconds() >= self.patience_seconds:
                return comparison

            if not is_budget_refreshed and any(fact.startswith(BUDGET_STATUS) for fact in comparison.differences):
                self.refresh_budget_on_kubernetes()
                is_budget_refreshed = True

        raise Failure(f"the objects in {self.worlds[0].namespace} keep changing after step {self.playback.steps}")

    def remove_short_lived_pods(self) -> None:
        """Removes the pods that were created and deleted within this step.

        If a ReplicaSet grows and shrinks at once, chance decides whether its controller creates pods in between.
        """
        for world, before in zip(self.worlds, (self.comparison.kubernetes, self.comparison.copepod), strict=True):
            known = set(map(uid, before.items("pods")))
            for pod in world.pods(is_terminating):
                if uid(pod) not in known and owner_kinds(pod) == "ReplicaSet":
                    kubelet.remove(world, pod)

    def refresh_budget_on_kubernetes(self) -> None:
        """Makes Kubernetes compute the disruption budget again, which it does not do when only a workload changes."""
        patch = {"metadata": {"annotations": {"example.org/refreshed": str(self.clock.now())}}}
        self.worlds[0].call("PATCH", "poddisruptionbudgets", APP, patch, "merge-patch+json")

    def compare(self, previous: Comparison | None) -> Comparison:
        kubernetes, copepod = map(Snapshot.of, self.worlds)
        return Comparison(kubernetes, copepod, previous)

    def is_settled(self, comparison: Comparison) -> bool:
        if not (comparison.kubernetes.is_observed() and comparison.copepod.is_observed()):
            return False

        return runs_the_same(comparison) and not self.new_differences(comparison)

    def new_differences(self, comparison: Comparison) -> list[str]:
        """Returns the differing facts that are neither intentional nor reported already."""
        known = {*comparison.intentional, *(difference.fact for difference in self.playback.differences)}
        return [fact for fact in comparison.differences if fact not in known]

    def log_state(self) -> None:
        facts = self.comparison.kubernetes.facts()
        state = [f"{fact}: {value}" for fact, value in sorted(facts.items()) if not fact.startswith(STATUS)]
        self.playback.log.append(f"    Kubernetes has {'; '.join(state)}")

        for fact, (kubernetes, copepod) in self.comparison.differences.items():
            rule = self.comparison.intentional.get(fact)
            verdict = f"intentional ({rule}):" if rule else "DIFFERS:"
            self.playback.log.append(f"    {verdict} {fact}: Kubernetes {kubernetes}, Copepod {copepod}")


def runs_the_same(comparison: Comparison) -> bool:
    return all(fact.startswith(STATUS) for fact in comparison.differences)
