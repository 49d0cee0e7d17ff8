"""The part `builds`: deploys applications with real dependencies over a slow and a fast link, beside Swarm.

Each side goes through the same history on a new machine: a first deploy, an upgraded dependency, and edits.
"""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from qualification.docker.engine import Engine, engine, require_programs
from qualification.docker.images import REGISTRY as BASE_REGISTRY
from qualification.lab import Failure, compile_hello
from qualification.part import Context, Result
from qualification.speed.builds import sides
from qualification.speed.builds.application import Checkout, import_base
from qualification.speed.builds.comparison import Comparison, Rounds, report, timed, with_rounds
from qualification.speed.builds.link import SLOW_LINK, Slowness, link
from qualification.speed.builds.packages import MARKER, NPM, PYPI, Packages
from qualification.speed.builds.sides import REGISTRY, RemoteSwarm
from qualification.speed.figures import Figures, in_turn

PEER = "registry and Swarm"


@dataclass(frozen=True)
class Application:
    packages: Packages
    base_name: str
    base_bytes: int
    # For the first deploy over the slow link.
    goal: float

    @property
    def base(self) -> str:
        return f"{BASE_REGISTRY}/{self.base_name}:1"


SLIM = Application(PYPI, "slim", 120_000_000, goal=1.7)
FULL = Application(NPM, "full", 1_000_000_000, goal=5)


@dataclass(frozen=True)
class History:
    """The deploys of one application from one laptop. The name of each figure begins with its step."""

    context: Context
    laptop: Engine
    # The files of the registry that has the base images.
    bases: Path
    application: Application
    checkout: Checkout
    slowness: Slowness | None
    n_edits: int

    def of_copepod(self) -> Figures:
        packages = self.application.packages
        with (
            sides.new_cluster(self.context, f"--mirror={BASE_REGISTRY}=http://{BASE_REGISTRY}") as (lab, site),
            sides.base_registry(site, self.bases, self.context.work / "registry.log"),
            sides.copepod_deploys(lab, site, self.laptop, self.laptop.network, self.slowness) as side,
        ):
            figures: Figures = {}
            for step, requirement in (("first", packages.old), ("dependency", packages.new)):
                self.build(requirement)
                figures |= of_step(step, timed(lambda: side.deploy(self.checkout), side.link))
                if side.read(self.checkout, "web", MARKER) != requirement:
                    raise Failure(f"{self.checkout.name} does not run with {requirement}")

            for number in range(self.n_edits):
                self.checkout.edit()
                figures |= of_step(f"edit {number}", timed(lambda: side.deploy(self.checkout), side.link))
                side.check(self.checkout)
            return figures

    def of_swarm(self) -> Figures:
        packages = self.application.packages
        with self.swarm() as side:
            figures: Figures = {}
            self.build(packages.old)
            figures |= of_step("first", timed(lambda: side.create(self.checkout.name), side.link))

            self.build(packages.new)
            figures |= of_step("dependency", timed(lambda: side.update(self.checkout.name), side.link))

            def build_and_update() -> None:
                self.laptop.run("build", "--tag", self.checkout.name, self.checkout.directory)
                side.update(self.checkout.name)

            for number in range(self.n_edits):
                sides.wait_for_update(side.server, "web")
                self.checkout.edit()
                figures |= of_step(f"edit {number}", timed(build_and_update, side.link))
            return figures

    def of_swarm_with_base(self) -> Figures:
        """A registry that already has the base, like Docker Hub, receives only the application's layers."""
        with self.swarm() as side:
            with link(self.laptop.network, side.server.network, REGISTRY) as fast:
                RemoteSwarm(self.laptop, side.server, fast).push(self.application.base)

            self.build(self.application.packages.old)
            return of_step("first", timed(lambda: side.create(self.checkout.name), side.link))

    def build(self, requirement: str) -> None:
        self.checkout.install(self.application.packages.archive(requirement))
        self.laptop.run("build", "--tag", self.checkout.name, self.checkout.directory)

    @contextmanager
    def swarm(self) -> Iterator[RemoteSwarm]:
        log = self.context.work / "registry.log"
        with (
            engine(self.context.work / "dockerd.log", BASE_REGISTRY, has_containerd_store=True) as server,
            sides.base_registry(server.network, self.bases, log),
            sides.registry(server.network, log),
            link(self.laptop.network, server.network, REGISTRY, self.slowness) as uplink,
        ):
            sides.init_swarm(server)
            yield RemoteSwarm(self.laptop, server, uplink)


def builds(context: Context) -> Result:
    selected = context.effort.selected("slim", "full", "slow", "fast")
    applications = [it for it in (SLIM, FULL) if it.base_name in selected] or [SLIM, FULL]
    links = [name for name in ("slow", "fast") if name in selected] or ["slow", "fast"]
    require_programs("busybox", "docker-registry")
    hello = compile_hello(context.work)

    comparisons: list[Comparison] = []
    with (
        tempfile.TemporaryDirectory(prefix="checkouts-", dir="/var/tmp") as directory,
        engine(context.work / "dockerd.log", BASE_REGISTRY, has_containerd_store=True) as laptop,
        sides.base_registry(laptop.network, bases := Path(directory, "bases"), context.work / "registry.log"),
    ):
        for application in applications:
            import_base(laptop, application.base, hello, context.effort.scaled(application.base_bytes))
            laptop.run("push", application.base)
            checkout = Checkout.create(Path(directory, application.base_name), application.base, has_packages=True)

            if "slow" in links:
                n_edits = context.effort.rounds if application is SLIM else 0
                comparisons += over_slow_link(
                    History(context, laptop, bases, application, checkout, SLOW_LINK, n_edits)
                )
            if "fast" in links:
                comparisons += over_fast_link(History(context, laptop, bases, application, checkout, None, 0))

    return report(comparisons)


def over_slow_link(history: History) -> list[Comparison]:
    application = history.application
    first = f"first deploy at 20 Mbit/s, {application.base_name} base"
    dependency = f"changed dependency at 20 Mbit/s, {application.packages.index}"

    # The link decides the time, so one round is enough.
    own, peer = in_turn(with_rounds(history.context, 1), history.of_copepod, history.of_swarm)
    comparisons = [
        Comparison(first, PEER, own, peer, application.goal, "first time"),
        Comparison(f"bytes of the {first}", PEER, own, peer, None, "first bytes"),
        Comparison(dependency, PEER, own, peer, 5, "dependency time"),
        Comparison(f"bytes of the {dependency}", PEER, own, peer, 20, "dependency bytes"),
    ]
    if application is not SLIM:
        return comparisons

    def edits(figures: Figures) -> Rounds:
        return [{what: figures[f"edit {n} {what}"] for what in ("time", "bytes")} for n in range(history.n_edits)]

    with_base = [history.of_swarm_with_base()]
    return [
        *comparisons,
        Comparison(f"{first} that the peer's registry has", PEER, own, with_base, None, "first time"),
        Comparison("edit at 20 Mbit/s", PEER, edits(own[0]), edits(peer[0]), 2),
        Comparison("bytes of the edit at 20 Mbit/s", PEER, edits(own[0]), edits(peer[0]), None, "bytes"),
    ]


def over_fast_link(history: History) -> list[Comparison]:
    application = history.application
    # A round with the full base takes about as long as three with the slim one.
    context = history.context if application is SLIM else with_rounds(history.context, 1)
    own, peer = in_turn(context, history.of_copepod, history.of_swarm)
    return [
        Comparison(f"first deploy on a fast link, {application.base_name} base", PEER, own, peer, 1, "first time"),
        Comparison(
            f"changed dependency on a fast link, {application.packages.index}", PEER, own, peer, 1, "dependency time"
        ),
    ]


def of_step(step: str, figures: Figures) -> Figures:
    return {f"{step} {what}": figure for what, figure in figures.items()}
