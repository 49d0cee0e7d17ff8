"""The part `waits`: takes the same steps on a new cluster and a new Docker Engine in each round, and reports."""

import os
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from qualification.docker.engine import engine, require_programs
from qualification.docker.images import ADDRESS, REGISTRY, registry
from qualification.effort import Effort
from qualification.lab import Failure, cluster, wait_for
from qualification.part import Context, Result, table
from qualification.speed.api_client import TIMEOUT_SECONDS
from qualification.speed.figures import NOT_MEASURED, Figure, Figures, compared, in_turn
from qualification.speed.processes import network, version_of
from qualification.speed.waits import projects
from qualification.speed.waits.projects import NEW, OLD, REPLICAS, Project
from qualification.speed.waits.sides import Compose, Copepod, Swarm

# An update and its rollback are always measured together.
ROWS = ("deploy", "checks", "update", "rollback", "scale")

SCALED_REPLICAS = 60

# How long both sides may clean up after one step before the next is timed.
SETTLE_SECONDS = 1

Side = Copepod | Compose | Swarm


def waits(context: Context) -> Result:
    context.effort.selected(*ROWS)
    require_programs("busybox")
    layer = projects.compile_layer(context.work)

    has_peers = context.effort.has_peers
    own, peer = in_turn(
        context, lambda: of_copepod(context, layer), lambda: of_docker(context, layer) if has_peers else {}
    )
    return report(context.effort, own, peer)


def of_copepod(context: Context, layer: bytes) -> Figures:
    flags = ["--servers=1", "--nodes=1", "--separate-images", f"--mirror={REGISTRY}=http://{REGISTRY}"]
    with (
        tempfile.TemporaryDirectory(prefix="projects-", dir="/var/tmp") as directory,
        network(),
        registry() as images,
        cluster(context.copepod, context.effort.lab("qwaits"), *flags) as lab,
    ):
        projects.push_images(images, layer)
        side = Copepod(lab, Path(directory))
        return first_deploys(side, context.effort) | changes(side, context.effort)


def of_docker(context: Context, layer: bytes) -> Figures:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="projects-", dir="/var/tmp")))
        daemon = stack.enter_context(engine(context.work / "dockerd.log", REGISTRY))
        stack.enter_context(network(daemon.network))
        projects.push_images(stack.enter_context(registry()), layer)
        figures = first_deploys(Compose(daemon, directory), context.effort)

        # This address exists only in the engine's network namespace.
        daemon.run("swarm", "init", "--advertise-addr", ADDRESS, "--listen-addr", ADDRESS)
        return figures | changes(Swarm(daemon, directory), context.effort)


def first_deploys(side: Copepod | Compose, effort: Effort) -> Figures:
    side.deploy(projects.warm_up())
    remove(side, projects.warm_up())

    rows = effort.selected(*ROWS)
    figures: Figures = {}
    if "deploy" in rows:
        figures |= first_deploy(side, "deploy", has_checks=False)
    if "checks" in rows:
        figures |= first_deploy(side, "checks", has_checks=True)
    return figures


def first_deploy(side: Copepod | Compose, row: str, has_checks: bool) -> Figures:
    project = projects.five_services(has_checks)
    figures = timed(side, row, lambda: side.deploy(project), len(project.services), has_checks)
    remove(side, project)
    return figures


def changes(side: Copepod | Swarm, effort: Effort) -> Figures:
    rows = effort.selected(*ROWS)
    figures: Figures = {}
    if "update" in rows or "rollback" in rows:
        figures |= update_and_rollback(side)
    if "scale" in rows:
        figures |= scale(side, scaled_replicas(effort))
    return figures


def update_and_rollback(side: Copepod | Swarm) -> Figures:
    project = projects.visited_replicas(OLD)
    side.deploy(project)
    wait_for_answers(side, OLD)

    figures = rollout(side, "update", lambda: side.update(projects.visited_replicas(NEW)), NEW)
    figures |= rollout(side, "rollback", lambda: side.roll_back(project), OLD)
    remove(side, project)
    return figures


def rollout(side: Copepod | Swarm, row: str, command: Callable[[], None], version: str) -> Figures:
    """Times a command that replaces the replicas, and counts requests until the previous replicas have exited."""
    n_containers = len(side.containers())
    n_earlier = len(side.visits())

    figures = timed(side, row, command, REPLICAS, has_checks=True)
    wait_for("the previous replicas to exit", lambda: len(side.containers()) == n_containers)
    wait_for_answers(side, version)

    visits = side.visits()[n_earlier:]
    failures = Counter(visit for visit in visits if not visit.startswith((OLD, NEW)))
    for failure, count in failures.items():
        print(f"{type(side).__name__}, {row}: {count} of {len(visits)} requests {failure}", flush=True)
    return figures | {f"{row} requests": Figure(len(visits), ""), f"{row} failures": Figure(failures.total(), "")}


def wait_for_answers(side: Copepod | Swarm, version: str) -> None:
    """Waits for a further answer of this version, so that a request that hangs now is counted too."""
    n_earlier = len(side.visits())
    wait_for(
        f"the visitor to get an answer from the {version} version",
        lambda: any(visit.startswith(version) for visit in side.visits()[n_earlier:]),
    )


def scaled_replicas(effort: Effort) -> int:
    return max(2, effort.scaled(SCALED_REPLICAS))


def scale(side: Copepod | Swarm, replicas: int) -> Figures:
    project = projects.one_replica()
    side.deploy(project)

    figures = timed(side, "scale", lambda: side.scale(project, replicas), replicas - 1, has_checks=False)
    if (found := len(side.containers())) != replicas:
        raise Failure(f"{type(side).__name__} has {found} containers after scaling to {replicas}")

    # Neither side's command waits, so its time is left out.
    return {"scale": figures["scale"]}


def remove(side: Side, project: Project) -> None:
    side.remove(project)
    wait_for(f"the containers of {project.name} to exit", lambda: not side.containers())


def timed(side: Side, row: str, command: Callable[[], None], count: int, has_checks: bool) -> Figures:
    """Measures the time from the start of a command until `count` new containers are up, and until it returns."""
    os.sync()
    time.sleep(SETTLE_SECONDS)

    # If the command fails, the thread ends with the cluster or engine that it watches.
    pool = ThreadPoolExecutor(1)
    all_up = pool.submit(time_when_up, side.watch(has_checks), side.containers(), count)
    pool.shutdown(wait=False)

    began = time.monotonic()
    command()
    returned = time.monotonic()

    try:
        up = all_up.result(TIMEOUT_SECONDS)
    except TimeoutError as error:
        raise Failure(f"{type(side).__name__}, {row}: waited {TIMEOUT_SECONDS} s for {count} containers") from error
    return {row: Figure(up - began, "s"), f"{row} command": Figure(returned - began, "s")}


def time_when_up(containers: Iterator[str], existing: set[str], count: int) -> float:
    seen = set()
    for container in containers:
        seen.add(container)
        if len(seen - existing) == count:
            return time.monotonic()
    raise Failure(f"the events ended before {count} containers were up")


def total(rounds: list[Figures], what: str) -> int:
    return sum(int(figures[what].value) for figures in rounds if what in figures)


def failed_requests(rounds: list[Figures], row: str) -> str:
    requests = total(rounds, f"{row} requests")
    return f"{total(rounds, f'{row} failures'):,} of {requests:,}" if requests else NOT_MEASURED


def report(effort: Effort, own: list[Figures], peer: list[Figures]) -> Result:
    titles = {
        "deploy": "first deploy without checks",
        "checks": "first deploy with checks",
        "update": "update",
        "rollback": "rollback",
        "scale": f"scale from 1 to {scaled_replicas(effort)}",
    }
    docker = f"Docker {version_of('dockerd', '--version')}"
    head = ["Work", "Containers up: Copepod", docker, "Ratio", "Command returns: Copepod", "Docker", "Ratio"]
    times = [
        [title, *compared(own, peer, row), *compared(own, peer, f"{row} command")]
        for row, title in titles.items()
        if row in own[0]
    ]
    tables = [table(head, times)]

    rollouts = [row for row in ("update", "rollback") if row in own[0]]
    if rollouts:
        requests = [[row, failed_requests(own, row), failed_requests(peer, row)] for row in rollouts]
        tables.append(table(["Failed requests in all rounds", "Copepod", "Swarm"], requests))

    return Result(not any(total(own, f"{row} failures") for row in rollouts), "\n\n".join(tables))
