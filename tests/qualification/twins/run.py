"""The part `twins`: starts both control planes, plays the stories and the placement cases, and reports."""

import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from qualification.control_plane import PROGRAMS, control_plane
from qualification.effort import Effort
from qualification.lab import cluster
from qualification.part import Context, Result, passed_of, table
from qualification.speed.processes import version_of
from qualification.twins.autoscaler_stories import Queue, autoscaler
from qualification.twins.clock import Clock
from qualification.twins.comparison import Playback, StoryKind, judge, play
from qualification.twins.garbage_stories import garbage
from qualification.twins.job_stories import job
from qualification.twins.metrics_adapter import adapters
from qualification.twins.placement import CASES, PlacementCase
from qualification.twins.plane import Plane
from qualification.twins.quota_stories import quota
from qualification.twins.rollout_stories import daemonset, deployment, statefulset
from qualification.twins.scheduling_stories import add_priority_classes, scheduling
from qualification.twins.world import World

# Stories mostly wait, so several run at once.
PARALLEL_STORIES = 12

MANAGER_FLAGS = (
    # The nodes of a world send no heartbeats.
    "--node-monitor-grace-period=24h",
    "--node-startup-grace-period=24h",
    # This is how often Copepod evaluates an autoscaler.
    "--horizontal-pod-autoscaler-sync-period=2s",
)


@dataclass(frozen=True)
class Twins:
    # Kubernetes is first.
    planes: Sequence[Plane]
    clock: Clock
    queue: Queue


@dataclass(frozen=True)
class Tally:
    """The outcome of some checks: a row of the table, and a line for each failure."""

    row: tuple[str, int, int, int]
    failures: list[str]


def twins(context: Context) -> Result:
    programs = context.suite("control-plane", *PROGRAMS)

    with started(context, programs) as both:
        tallies = play_stories(context, both)
        tallies += check_placement(context, both)

    head = ["Subject", "Cases", "Passed", "Of these, with an intentional difference"]
    text = passed_of(sum(tally.row[2] for tally in tallies), sum(tally.row[1] for tally in tallies))
    text += f" The peer is Kubernetes {version_of(programs / 'kube-apiserver', '--version')}.\n\n"
    text += table(head, [tally.row for tally in tallies])

    failures = [f"- Failed: {failure}" for tally in tallies for failure in tally.failures]
    return Result(not failures, "\n".join([text, "", *failures]).strip())


def story_kinds(queue: Queue) -> list[StoryKind]:
    return [
        StoryKind("autoscaler", "autoscalers", partial(autoscaler, queue), 8, quiet_seconds=2.4, patience_seconds=25),
        # Kubernetes' Job controller collects changes for a second, and backs off after a pod was deleted.
        StoryKind("job", "Jobs", job, 30, quiet_seconds=1.2, patience_seconds=50),
        StoryKind("deployment", "Deployments and disruption budgets", deployment, 40, quiet_seconds=0.8),
        StoryKind("scheduling", "filters and preemption", scheduling, 24),
        StoryKind("statefulset", "StatefulSets", statefulset, 24),
        StoryKind("daemonset", "DaemonSets", daemonset, 12),
        StoryKind("garbage", "garbage collection", garbage, 12),
        StoryKind("quota", "quotas", quota, 8),
    ]


@contextmanager
def started(context: Context, programs: Path) -> Iterator[Twins]:
    with ExitStack() as stack:
        lab = stack.enter_context(cluster(context.copepod, context.effort.lab("twins"), "--servers=1", "--nodes=1"))
        data = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=lab.directory)))
        peer = stack.enter_context(control_plane(lab, programs, data, context.work, [], MANAGER_FLAGS))

        kubernetes = stack.enter_context(closing(Plane.of_kubernetes(peer)))
        copepod = stack.enter_context(closing(Plane.of_copepod(lab.directory / "s1/admin.kubeconfig")))
        planes = [kubernetes, copepod]

        shared = [World(plane, "shared") for plane in planes]
        for world in shared:
            add_priority_classes(world)

        metrics = stack.enter_context(adapters(lab, data, *shared))
        clock = stack.enter_context(closing(Clock(planes)))
        yield Twins(planes, clock, Queue(metrics, clock))


def selected(effort: Effort, group: str, members: Sequence[str]) -> list[str]:
    """Returns the members that are to run. A quick look can select a whole group, or members as `GROUP:MEMBER`."""
    if not effort.rows or group in effort.rows:
        return list(members[: effort.scaled(len(members))])
    return [member for member in members if f"{group}:{member}" in effort.rows]


def seeds_of(kind: StoryKind) -> list[str]:
    return [str(seed) for seed in range(1, kind.seeds + 1)]


def check_selection(effort: Effort, kinds: Sequence[StoryKind]) -> None:
    groups = {kind.name: seeds_of(kind) for kind in kinds} | {"placement": [case.name for case in CASES]}

    for row in effort.rows:
        group, separator, member = row.partition(":")
        if group not in groups:
            raise ValueError(f"this part has no row {group}; choose from {', '.join(groups)}")
        if separator and member not in groups[group]:
            raise ValueError(f"this part has no row {row}; after `{group}:`, choose from {', '.join(groups[group])}")


def play_stories(context: Context, both: Twins) -> list[Tally]:
    kinds = story_kinds(both.queue)
    check_selection(context.effort, kinds)

    pool = ThreadPoolExecutor(PARALLEL_STORIES)
    try:
        futures = {
            kind: {
                seed: pool.submit(play_story, context, both, kind, seed)
                for seed in map(int, selected(context.effort, kind.name, seeds_of(kind)))
            }
            for kind in kinds
        }
        return [
            tally_stories(kind, {seed: future.result() for seed, future in of_kind.items()})
            for kind, of_kind in futures.items()
            if of_kind
        ]
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def play_story(context: Context, both: Twins, kind: StoryKind, seed: int) -> Playback:
    def play_and_log(slowdown: int) -> Playback:
        playback = play(both.planes, both.clock, kind, seed, slowdown)
        with (context.work / f"{kind.name}-{seed}.log").open("a") as log:
            print("Playback", *playback.log, "", sep="\n", file=log)
        return playback

    playbacks = judge(play_and_log)
    result = playbacks[-1]
    notes = [f"{result.steps} steps", *sorted(result.intentional)]
    if not result.is_complete:
        notes.append("ended early")
    if len(playbacks) > 1:
        notes.append(f"played {len(playbacks)} times")

    print(f"{'FAILED' if result.differences else 'passed'} {kind.name}:{seed} ({'; '.join(notes)})", flush=True)
    return result


def tally_stories(kind: StoryKind, results: dict[int, Playback]) -> Tally:
    passed = [result for result in results.values() if not result.differences]
    with_intentional = [result for result in passed if result.intentional]

    failures = [
        f"`{kind.name}:{seed}` differs after step {result.differences[0].step}: `{result.differences[0].fact}`"
        for seed, result in results.items()
        if result.differences
    ]
    return Tally((kind.title, len(results), len(passed), len(with_intentional)), failures)


def check_placement(context: Context, both: Twins) -> list[Tally]:
    """Runs the cases one at a time, because Kubernetes weighs an image by the share of all nodes that have it."""
    names = selected(context.effort, "placement", [case.name for case in CASES])
    verdicts = {case: check_case(context, both, case) for case in CASES if case.name in names}
    if not verdicts:
        return []

    failures = [f"`placement:{case.name}`: {case.expectation}" for case, (_, ours) in verdicts.items() if not ours]
    only_on_copepod = [case for case, (theirs, ours) in verdicts.items() if ours and not theirs]
    return [Tally(("placement", len(verdicts), len(verdicts) - len(failures), len(only_on_copepod)), failures)]


def check_case(context: Context, both: Twins, case: PlacementCase) -> tuple[bool, bool]:
    """Returns whether Kubernetes and Copepod meet the expectation of a case."""
    with ThreadPoolExecutor() as pool:
        kubernetes, copepod = pool.map(partial(case.run, both.clock), both.planes)

    verdict = "passed" if case.is_met(copepod) else "FAILED"
    line = f"{verdict} placement:{case.name} (Kubernetes {dict(kubernetes)}; Copepod {dict(copepod)})"
    print(line, flush=True)
    with (context.work / "placement.log").open("a") as log:
        print(line, file=log)

    return case.is_met(kubernetes), case.is_met(copepod)
