"""Cases that check where replicas end up.

Scores are a matter of design, and ties are broken at random, so the two schedulers need not choose the same nodes.
Instead, each case states what a user expects. Copepod must meet that, and Kubernetes' result is reported beside it.
"""

import secrets
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Any

from qualification.twins import kubelet
from qualification.twins.clock import Clock, Silence
from qualification.twins.objects import HOSTNAME, PREFERRED, ZONE, Json, field, image, is_ready, node_of
from qualification.twins.plane import Plane
from qualification.twins.world import World

QUIET_SECONDS = 0.6

IMAGE = "registry.example/shop:1"
DATABASE_REQUESTS = {"cpu": "500m", "memory": "1Gi"}
SSD = {"disk": "ssd"}

# The number of ready pods on each node.
Layout = Counter[str]


@dataclass(frozen=True)
class Cluster:
    """A world whose kubelet acts automatically."""

    world: World
    clock: Clock

    def add_nodes(self, *nodes: str, **properties: Any) -> None:
        for node in nodes:
            self.world.add_node(node, **properties)

    def deploy(self, app: str, replicas: int, **pod: Any) -> None:
        self.world.add_workload("deployments", app, self.world.template(app, **pod), replicas=replicas)
        self.wait_for_replicas(app, replicas)

    def deploy_services(self, count: int, **pod: Any) -> Layout:
        """Creates many Deployments of one replica at once, as a Compose project does."""
        for number in range(count):
            app = f"service{number}"
            self.world.add_workload("deployments", app, self.world.template(app, **pod), replicas=1)

        self.wait_for_replicas("service", count)
        return self.layout("service")

    def scale(self, app: str, replicas: int) -> None:
        self.world.patch("deployments", app, spec={"replicas": replicas})
        self.wait_for_replicas(app, replicas)

    def layout(self, app_prefix: str) -> Layout:
        pods = [pod for pod in self.world.pods() if field(pod, "metadata.labels.app").startswith(app_prefix)]
        return Counter(node_of(pod) for pod in pods if is_ready(pod))

    def wait_for_replicas(self, app_prefix: str, replicas: int) -> None:
        self.run_until(f"{replicas} replicas of {app_prefix}", lambda: self.layout(app_prefix).total() == replicas)

    def run_until(self, what: str, condition: Callable[[], bool]) -> None:
        """Lets the kubelet act until the condition is true and nothing changes any more."""
        silence = Silence(self.clock, [self.world])

        def is_done() -> bool:
            self.clock.wait_for_tick()
            kubelet.act(self.world)
            return silence.seconds() >= QUIET_SECONDS and not self.world.pods(kubelet.is_due) and condition()

        self.world.wait_for(what, is_done)


@dataclass(frozen=True)
class PlacementCase:
    name: str
    expectation: str
    arrange: Callable[[Cluster], Layout]
    is_met: Callable[[Layout], bool]

    def run(self, clock: Clock, plane: Plane) -> Layout:
        with closing(World(plane, f"placement-{secrets.token_hex(3)}")) as world:
            return self.arrange(Cluster(world, clock))


def scaled(sizes: list[int], cluster: Cluster) -> Layout:
    cluster.add_nodes("a", "b", "c")
    cluster.deploy("x", sizes[0])
    for size in sizes[1:]:
        cluster.scale("x", size)
    return cluster.layout("x")


def equal_nodes(cluster: Cluster) -> Layout:
    cluster.add_nodes("a", "b", "c")
    return cluster.deploy_services(12)


def one_node_has_the_image(cluster: Cluster) -> Layout:
    cluster.add_nodes("a", images=[IMAGE])
    cluster.add_nodes("b", "c")
    return cluster.deploy_services(24, image=IMAGE)


def two_nodes_have_requests(cluster: Cluster) -> Layout:
    cluster.add_nodes("a", "b", "c")
    cluster.deploy("db", 2, requests=DATABASE_REQUESTS)
    return cluster.deploy_services(24)


def unequal_nodes(cluster: Cluster) -> Layout:
    cluster.add_nodes("large", cpu="16", memory="32Gi")
    cluster.add_nodes("b", "c", cpu="2", memory="4Gi")
    return cluster.deploy_services(60)


def light_node_affinity(cluster: Cluster) -> Layout:
    cluster.add_nodes("ssd", labels=SSD)
    cluster.deploy("db", 1, requests=DATABASE_REQUESTS)
    cluster.add_nodes("b", "c")
    cluster.deploy("x", 1, affinity=prefer_ssd(1))
    return cluster.layout("x")


def heavy_node_affinity(cluster: Cluster) -> Layout:
    cluster.add_nodes("ssd1", "ssd2", labels=SSD)
    cluster.add_nodes("c", "d")
    cluster.deploy("x", 4, affinity=prefer_ssd(100))
    return cluster.layout("x")


def soft_taint(cluster: Cluster) -> Layout:
    cluster.add_nodes("tainted", taints=[{"key": "t", "effect": "PreferNoSchedule"}])
    cluster.add_nodes("b", "c")
    cluster.deploy("x", 8)
    return cluster.layout("x")


def two_databases(first_affinity: Json, second_affinity: Json, cluster: Cluster) -> Layout:
    """Without an affinity, both databases would go to the second node, which is emptier."""
    cluster.add_nodes("a")
    cluster.deploy("other", 1, requests=DATABASE_REQUESTS)
    cluster.add_nodes("b")
    cluster.deploy("db1", 1, affinity=first_affinity)
    cluster.deploy("db2", 1, affinity=second_affinity)
    return cluster.layout("db")


def spread_without_zones(cluster: Cluster) -> Layout:
    cluster.add_nodes("a", images=[IMAGE])
    cluster.add_nodes("b", "c")

    spread = {
        "maxSkew": 1,
        "topologyKey": ZONE,
        "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": {"matchLabels": {"app": "x"}},
    }
    cluster.deploy("x", 3, image=IMAGE, requests={"cpu": "100m", "memory": "128Mi"}, topologySpreadConstraints=[spread])
    return cluster.layout("x")


def broken_daemonset(cluster: Cluster) -> Layout:
    world = cluster.world
    cluster.add_nodes("a", "b", "c")
    world.add_workload("daemonsets", "x", world.template("x"))
    cluster.wait_for_replicas("x", 3)

    def has_pod(release: str) -> bool:
        return len(world.pods()) == 3 and release in map(image, world.pods())

    for release in ("bad1", "bad2", "bad3"):
        world.patch("daemonsets", "x", spec={"template": world.template("x", release)})
        cluster.run_until(f"a pod of {release}", partial(has_pod, release))

    return cluster.layout("x")


def prefer_ssd(weight: int) -> Json:
    preference = {"matchExpressions": [{"key": "disk", "operator": "In", "values": ["ssd"]}]}
    return {"nodeAffinity": {PREFERRED: [{"weight": weight, "preference": preference}]}}


def avoid(app: str, weight: int) -> Json:
    term = {"topologyKey": HOSTNAME, "labelSelector": {"matchLabels": {"app": app}}}
    return {"podAntiAffinity": {PREFERRED: [{"weight": weight, "podAffinityTerm": term}]}}


def all_apart(layout: Layout) -> bool:
    return max(layout.values()) == 1


CASES = [
    PlacementCase("spread", "3 replicas run on 3 nodes", partial(scaled, [3]), all_apart),
    PlacementCase("50-to-2", "after 50 replicas, 2 run on 2 nodes", partial(scaled, [1, 50, 2]), all_apart),
    PlacementCase("8-to-2", "after 8 replicas, 2 run on 2 nodes", partial(scaled, [1, 8, 2]), all_apart),
    PlacementCase("11-to-3", "after 11 replicas, 3 run on 3 nodes", partial(scaled, [1, 11, 3]), all_apart),
    PlacementCase(
        "equal-nodes",
        "of 12 services without requests, no node gets more than 6",
        equal_nodes,
        lambda layout: max(layout.values()) <= 6,
    ),
    PlacementCase(
        "image",
        "of 24 services without requests, the node with their image gets at most 14",
        one_node_has_the_image,
        lambda layout: max(layout.values()) <= 14,
    ),
    PlacementCase(
        "requests",
        "of 24 services without requests, the only empty node gets at most 14",
        two_nodes_have_requests,
        lambda layout: max(layout.values()) <= 14,
    ),
    PlacementCase(
        "unequal-nodes",
        "of 60 services without requests, a node with 32 of all 40 GiB gets at least 40",
        unequal_nodes,
        lambda layout: layout["large"] >= 40,
    ),
    PlacementCase(
        "light-affinity",
        "a node affinity of weight 1 leads to a node that is an eighth full",
        light_node_affinity,
        lambda layout: layout["ssd"] == 1,
    ),
    PlacementCase(
        "heavy-affinity",
        "4 replicas that prefer 2 of 4 nodes with weight 100 share those",
        heavy_node_affinity,
        lambda layout: layout["ssd1"] == layout["ssd2"] == 2,
    ),
    PlacementCase(
        "soft-taint",
        "8 replicas avoid a PreferNoSchedule node while others have room",
        soft_taint,
        lambda layout: layout["tainted"] == 0,
    ),
    PlacementCase(
        "anti-affinity",
        "an anti-affinity of weight 1 keeps a replica away from its primary",
        partial(two_databases, {}, avoid("db1", 1)),
        all_apart,
    ),
    PlacementCase(
        "running-anti-affinity",
        "the preferred anti-affinity of a running pod repels a new one",
        partial(two_databases, avoid("db2", 100), {}),
        all_apart,
    ),
    PlacementCase(
        "no-zones",
        "3 replicas with a soft spread over zones use several nodes if no node has a zone",
        spread_without_zones,
        lambda layout: len(layout) > 1,
    ),
    PlacementCase(
        "broken-daemonset",
        "three broken releases of a DaemonSet leave 2 of 3 pods ready",
        broken_daemonset,
        lambda layout: layout.total() == 2,
    ),
]
