"""The part `docker`: starts an engine and a cluster, runs each scenario on both, and reports."""

import inspect
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from qualification.docker.comparison import Intentional, Transcript, judge
from qualification.docker.engine import engine, require_programs
from qualification.docker.gpu import mock_gpu
from qualification.docker.images import PRIVATE_REGISTRY, REGISTRY, registry
from qualification.docker.project import Machine, Project, Scenario
from qualification.docker.scenarios import (
    binds,
    checkouts,
    commands,
    containers,
    health,
    lifecycle,
    machine,
    networks,
    tasks,
    updates,
)
from qualification.docker.sides import CopepodProject, DockerProject
from qualification.effort import Effort
from qualification.lab import ROOT, Failure, cluster
from qualification.part import Context, Result, passed_of, table
from qualification.speed.processes import network

# Each public function of these modules is a scenario.
GROUPS = (health, tasks, containers, lifecycle, updates, binds, checkouts, machine, networks, commands)

MANUAL = ROOT / "docs/reference/compose.md"

# Scenarios mostly wait, so several run at once.
PARALLEL_SCENARIOS = 6


@dataclass(frozen=True)
class Sides:
    docker: Machine
    copepod: Machine
    docker_version: str
    # The directory for the projects. It is outside the checkout, because Git decides the kind of a bind mount.
    projects: Path


@dataclass(frozen=True)
class Verdict:
    scenario: Scenario
    problems: list[str]
    has_intentional_difference: bool


def docker(context: Context) -> Result:
    require_programs("busybox", "curl", "git")
    scenarios = selected(context.effort)

    with both_sides(context) as sides:
        pool = ThreadPoolExecutor(PARALLEL_SCENARIOS)
        try:
            verdicts = list(pool.map(lambda scenario: compare(context, sides, scenario), scenarios))
        finally:
            pool.shutdown(wait=False, cancel_futures=True)

    return report(verdicts, sides.docker_version)


def name_of(scenario: Scenario) -> str:
    return scenario.__name__.replace("_", "-")


def group_of(scenario: Scenario) -> str:
    return scenario.__module__.rpartition(".")[2]


def selected(effort: Effort) -> list[Scenario]:
    scenarios: list[Scenario] = [
        function
        for group in GROUPS
        for name, function in inspect.getmembers(group, inspect.isfunction)
        if function.__module__ == group.__name__ and not name.startswith("_")
    ]
    rows = effort.selected(*dict.fromkeys(map(group_of, scenarios)), *map(name_of, scenarios))
    return [scenario for scenario in scenarios if name_of(scenario) in rows or group_of(scenario) in rows]


@contextmanager
def both_sides(context: Context) -> Iterator[Sides]:
    with ExitStack() as stack:
        projects = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="projects-", dir="/var/tmp")))
        stack.enter_context(mock_gpu())

        daemon = stack.enter_context(engine(context.work / "dockerd.log", REGISTRY, PRIVATE_REGISTRY))
        with network(daemon.network):
            images = stack.enter_context(registry())
        theirs = Machine(daemon.command, daemon.environment, daemon.network, images)

        # Like the engine, the cluster gets no route to the outside.
        stack.enter_context(network())
        images = stack.enter_context(registry())
        mirrors = [f"--mirror={address}=http://{address}" for address in (REGISTRY, PRIVATE_REGISTRY)]
        flags = ["--servers=1", "--nodes=1", "--separate-images", *mirrors]
        lab = stack.enter_context(cluster(context.copepod, context.effort.lab("docker"), *flags))
        ours = Machine((context.copepod,), lab.environment, lab.network_of("n1"), images)

        yield Sides(theirs, ours, daemon.version(), projects)


def compare(context: Context, sides: Sides, scenario: Scenario) -> Verdict:
    name = name_of(scenario)
    projects = [
        DockerProject(sides.docker, sides.projects / "docker" / name, context.work / f"{name}.docker.log"),
        CopepodProject(sides.copepod, sides.projects / "copepod" / name, context.work / f"{name}.copepod.log"),
    ]
    with ThreadPoolExecutor() as pool:
        theirs, ours = pool.map(lambda project: play(scenario, project), projects)

    problems = judge(theirs, ours, MANUAL.read_text())
    print("\n    ".join([f"{'FAILED' if problems else 'passed'} {name}", *problems]), flush=True)
    return Verdict(scenario, problems, any(isinstance(it.expected, Intentional) for it in theirs.observations))


def play(scenario: Scenario, project: Project) -> Transcript:
    project.directory.mkdir(parents=True)
    with recording_errors(project.transcript):
        project.prepare()
        scenario(project)

    for created in [*project.neighbours, project]:
        with recording_errors(project.transcript):
            created.down()
    return project.transcript


@contextmanager
def recording_errors(transcript: Transcript) -> Iterator[None]:
    try:
        yield
    except (Failure, subprocess.TimeoutExpired) as error:
        transcript.error = transcript.error or str(error)


def report(verdicts: list[Verdict], docker_version: str) -> Result:
    groups: dict[str, list[Verdict]] = {}
    for verdict in verdicts:
        groups.setdefault(group_of(verdict.scenario), []).append(verdict)

    rows = []
    for group, members in groups.items():
        passed = [verdict for verdict in members if not verdict.problems]
        rows.append((group, len(members), len(passed), sum(it.has_intentional_difference for it in passed)))

    failures = [f"- `{name_of(verdict.scenario)}`: {verdict.problems[0]}" for verdict in verdicts if verdict.problems]
    paragraphs = [
        f"{passed_of(len(verdicts) - len(failures), len(verdicts))} The reference is Docker Engine {docker_version}.",
        table(("Subject", "Scenarios", "Passed", "Passed with a listed difference"), rows),
        "\n".join(failures),
    ]
    return Result(not failures, "\n\n".join(paragraphs).strip())
