"""The part `edits`: deploys edits of an application with a large image, with each of Docker's image stores."""

import tempfile
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

from qualification.docker.engine import Engine, engine, require_programs
from qualification.lab import Failure, compile_hello
from qualification.part import Context, Result
from qualification.speed.builds import sides
from qualification.speed.builds.application import Checkout, import_base
from qualification.speed.builds.comparison import Comparison, report, timed, with_rounds
from qualification.speed.builds.link import SLOW_LINK, Slowness, link
from qualification.speed.builds.sides import REGISTRY, CopepodDeploys, RegistryDeploys
from qualification.speed.figures import Figures, in_turn

STORES = {"classic": False, "containerd": True}
ROWS = (*STORES, "edit", "first", "slow")

BASE_BYTES = 500_000_000
LARGE_BASE_COPIES = 4

# An edit takes only seconds, and its time varies by as much as the goals allow.
EDITS_PER_ROUND = 3


@dataclass(frozen=True)
class Laptop:
    """An engine that has the base image, and the directory of the checkouts."""

    context: Context
    engine: Engine
    has_containerd_store: bool
    directory: Path
    hello: Path


def edits(context: Context) -> Result:
    selected = context.effort.selected(*ROWS)
    stores = [store for store in STORES if store in selected] or list(STORES)
    steps = [step for step in selected if step not in STORES] or ["edit", "first", "slow"]
    require_programs("busybox", "docker-registry")
    hello = compile_hello(context.work)

    comparisons: list[tuple[str, Comparison]] = []
    for store in stores:
        with (
            tempfile.TemporaryDirectory(prefix="checkouts-", dir="/var/tmp") as directory,
            engine(context.work / "dockerd.log", has_containerd_store=STORES[store]) as daemon,
        ):
            import_base(daemon, "base", hello, context.effort.scaled(BASE_BYTES))
            laptop = Laptop(context, daemon, STORES[store], Path(directory), hello)

            # The first deploys come first, because the other step leaves containers running.
            if "first" in steps:
                comparisons.append((store, first_deploy(laptop, "first deploy", None)))
            if "slow" in steps:
                comparisons.append((store, first_deploy(laptop, "first deploy at 20 Mbit/s", SLOW_LINK)))
            if "edit" in steps:
                comparisons.extend((store, comparison) for comparison in deploy_edits(laptop))

    return report([replace(it, title=f"{it.title}, {store} store") for store, it in comparisons])


def timed_deploy(side: CopepodDeploys, checkout: Checkout) -> Figures:
    figures = timed(lambda: side.deploy(checkout), side.link)
    side.check(checkout)
    return figures


def first_deploy(laptop: Laptop, title: str, slowness: Slowness | None) -> Comparison:
    """Each round has a new cluster, or a new registry and second engine. The build is cached."""
    context = laptop.context
    checkout = Checkout.create(laptop.directory / ("slow" if slowness else "first"), "base")
    laptop.engine.run("build", "--tag", checkout.name, checkout.directory)

    def of_copepod() -> Figures:
        with (
            sides.new_cluster(context) as (lab, site),
            sides.copepod_deploys(lab, site, laptop.engine, laptop.engine.network, slowness) as side,
        ):
            return timed_deploy(side, checkout)

    def of_registry() -> Figures:
        with (
            engine(context.work / "dockerd.log", has_containerd_store=laptop.has_containerd_store) as server,
            sides.registry(server.network, context.work / "registry.log"),
            link(laptop.engine.network, server.network, REGISTRY, slowness) as uplink,
        ):
            side = RegistryDeploys(laptop.engine, uplink)
            return timed(lambda: server.run("pull", f"{REGISTRY}/{side.build_and_push(checkout)}"), uplink)

    # The link decides the time, so one round is enough.
    rounds = 1 if slowness else context.effort.rounds
    own, peer = in_turn(with_rounds(context, rounds), of_copepod, of_registry)
    return Comparison(title, "push and pull", own, peer, 1)


def deploy_edits(laptop: Laptop) -> list[Comparison]:
    context, daemon = laptop.context, laptop.engine
    import_base(daemon, "large", laptop.hello, context.effort.scaled(BASE_BYTES), LARGE_BASE_COPIES)
    one = Checkout.create(laptop.directory / "one", "base")
    three = Checkout.create(laptop.directory / "three", "base", ("web", "worker", "scheduler"))
    large = Checkout.create(laptop.directory / "large", "large")

    with ExitStack() as stack:
        lab, site = stack.enter_context(sides.new_cluster(context))
        near = stack.enter_context(sides.copepod_deploys(lab, site, daemon, daemon.network))
        # From this network namespace, the engine cannot reach the client's loopback address.
        apart = stack.enter_context(sides.copepod_deploys(lab, site, daemon, stack.enter_context(sides.new_network())))
        swarm = start_swarm(laptop, stack)

        for checkout in (one, three, large):
            near.deploy(checkout)
        swarm.create_service(one)
        sides.compose_up(daemon, one)

        def of_copepod(side: CopepodDeploys, checkout: Checkout) -> Figures:
            checkout.edit()
            return timed_deploy(side, checkout)

        def of_swarm() -> Figures:
            one.edit()
            figures = timed(lambda: swarm.update_service(one), swarm.link)
            sides.wait_for_update(daemon, "swarm_web")
            return figures

        def of_compose() -> Figures:
            one.edit()
            return timed(lambda: sides.compose_up(daemon, one))

        own, in_swarm, in_compose, with_large, with_three, from_apart = in_turn(
            with_rounds(context, context.effort.rounds * EDITS_PER_ROUND),
            lambda: of_copepod(near, one),
            of_swarm,
            of_compose,
            lambda: of_copepod(near, large),
            lambda: of_copepod(near, three),
            lambda: of_copepod(apart, one),
        )

        # The engine has pushed both layers before, but this namespace has only the base.
        promoted = near.run("image", "push", "one-web", "--from=docker", *near.scope(three))
        if "1 of 2 layers sent" not in promoted:
            raise Failure(f"a push to another namespace printed: {promoted}")

    return [
        Comparison("edit", "registry and Swarm", own, in_swarm, 1.1),
        Comparison("edit beside Compose", "Compose", own, in_compose, 1),
        Comparison("bytes of an edit", "registry", own, in_swarm, 1 / 1.1, "bytes"),
        Comparison("edit with a base of 2 GB", "Copepod with 500 MB", with_large, own, 1 / 1.2),
        Comparison("edit of three services", "Copepod with one", with_three, own, 1 / 1.3),
        Comparison("edit with a remote engine", "Copepod with a local one", from_apart, own, None),
        Comparison("bytes with a remote engine", "registry", from_apart, in_swarm, 1 / 1.1, "bytes"),
    ]


def start_swarm(laptop: Laptop, stack: ExitStack) -> RegistryDeploys:
    """Swarm runs on the engine that builds, so it never has to download an image."""
    here = laptop.engine.network
    sides.init_swarm(laptop.engine)

    stack.enter_context(sides.registry(here, laptop.context.work / "registry.log"))
    return RegistryDeploys(laptop.engine, stack.enter_context(link(here, here, REGISTRY)))
